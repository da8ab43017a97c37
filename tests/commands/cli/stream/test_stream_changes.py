"""Trims by time, changes of many streams, declarations, and their previews."""

from __future__ import annotations

import json
import time
from types import SimpleNamespace

import click
import pytest
from click.shell_completion import ShellComplete

from cute_logger.client import AsyncClient, Client, Forbidden, Record
from cute_logger.commands.admin import retention
from cute_logger.commands.cli.main import cute
from cute_logger.commands.cli.shared import changes
from cute_logger.commands.cli.stream import command as streams_command
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]

HOUR_MS = 3_600_000


@pytest.fixture
async def log(client: AsyncClient) -> AsyncClient:
    """Two partitions of `clicks`, each with two old records, a new one, and a backdated one."""
    old = Record("old", timestamp="-2h")
    await client.create_stream("clicks", {"retention.ms": "7d"}, partitions=2)
    for name in ("clicks@0", "clicks@1"):
        receipt = await client.produce(name, old)
        await client.produce(name, [old, "new", old])
        await client.commit_offset("done", name, 4)
    await client.commit_offset("slow", "clicks@0", 1)
    await client.commit_offset("view", "@cl*", receipt.index)
    await client.commit_offset("unrelated", "@other*", 0)
    return client


async def starts(log: AsyncClient) -> list[int]:
    return [each.log_start_offset for each in await log.streams("clicks")]


async def retention_ms(log: AsyncClient) -> dict[str, object]:
    return {each.name: each.config["retention.ms"] for each in await log.streams()}


async def test_trim_by_time_covers_all_partitions_and_names_the_losers(log, shell) -> None:
    preview = await shell("stream trim clicks --before -1h --dry-run")
    assert preview.stdout.decode().splitlines() == [
        "clicks: 4 records",
        "  group slow has not read 3 of them",
        "  group view has not read 1 of them",
        "4 records would be removed",
    ]
    refused = await shell("stream trim clicks --before -1h")
    assert (refused.code, "--yes" in refused.stderr, await starts(log)) == (2, True, [0, 0])
    assert (await shell("stream trim clicks --before -1h --yes")).code == 0
    assert await starts(log) == [2, 2]
    await shell("stream trim clicks@1 --before latest --yes")
    assert await starts(log) == [2, 4]
    emptied = await shell("stream trim 'cl*' --before latest --yes --json")
    assert json.loads(emptied.stdout)["log_start_offsets"] == {"clicks@0": 4, "clicks@1": 4}


async def test_number_stays_an_offset_in_one_partition(log, shell) -> None:
    assert (await shell(f"stream trim clicks@0 --before {time.time_ns() // 10**6} --yes")).code == 1
    assert b"3 records would" in (await shell("stream trim clicks@0 --before 3 --dry-run")).stdout
    assert await starts(log) == [0, 0]
    done = await shell("stream trim clicks@0 --before 3")
    assert (done.code, done.stdout) == (0, b"clicks@0 begins at offset 3\n")
    assert "slow has not read 2" in done.stderr
    assert await starts(log) == [3, 0]


async def test_prompts_name_the_server_and_the_groups(log, shell, url, monkeypatch) -> None:
    for module in (changes, streams_command):
        monkeypatch.setattr(module, "can_prompt", lambda: True)
    before = await log.streams()
    for line in (
        "trim clicks --before latest",
        "alter cl* --config retention.records=1",
        "rm clicks",
        "rm cl*",
    ):
        asked = await shell(f"stream {line}", b"n\n")
        assert (asked.code, url in asked.stderr, "slow" in asked.stderr) == (130, True, True), line
    assert await log.streams() == before


async def test_records_that_arrive_during_the_prompt_are_kept(log, shell, url, monkeypatch) -> None:
    monkeypatch.setattr(changes, "can_prompt", lambda: True)
    with Client([url]) as other:
        monkeypatch.setattr(click, "confirm", lambda *_, **__: other.produce("clicks@1", "late"))
        await shell("stream trim clicks --before latest")
    assert [record.value for record in await log.read("clicks@1")] == [b"late"]


@pytest.mark.parametrize("line", ["trim cl* --before latest", "alter cl* --config retention.ms=1h"])
async def test_stream_recreated_during_the_prompt_is_kept(
    log, shell, url, monkeypatch, line
) -> None:
    def recreate(*_, **__) -> None:
        with Client([url]) as other:
            other.delete_stream("clicks")
            other.produce("clicks", [*"abcde"], create=True)

    monkeypatch.setattr(changes, "can_prompt", lambda: True)
    monkeypatch.setattr(click, "confirm", recreate)
    assert (await shell(f"stream {line}")).code == 1
    assert (await starts(log), await retention_ms(log)) == ([0], {"clicks": -1})


async def test_preview_of_retention_says_that_nothing_is_removed(log, shell) -> None:
    async def notes(setting: str) -> str:
        return (await shell(f"stream alter clicks --config {setting} --dry-run")).stderr

    assert "remove no records now" in await notes("retention.ms=1h")
    assert "remove no records" not in await notes("retention.records=1")
    assert "remove no records" not in await notes("max.message.bytes=1000")


async def test_pattern_alters_each_stream_once(log, shell) -> None:
    await log.create_stream("clock", {"retention.ms": "1h"})
    await log.create_stream("other")
    line = "stream alter 'cl*' --config retention.ms=60min"
    before = await retention_ms(log)
    # Old timestamps are no loss: retention goes by the time of the append.
    assert (await shell(f"{line} --dry-run")).stdout.decode().splitlines() == [
        "clicks:",
        "  retention.ms: 7d → 1h",
        "clock: no change",
        "1 stream would be altered",
    ]
    assert ((await shell(line)).code, await retention_ms(log)) == (2, before)
    assert (await shell(f"{line} --yes")).stdout == b"1 stream altered\n"
    assert await retention_ms(log) == before | {"clicks@0": HOUR_MS, "clicks@1": HOUR_MS}
    await shell("stream alter clock --config retention.ms=default")
    assert (await retention_ms(log))["clock"] == -1


async def test_mistaken_selection_changes_nothing(log, shell) -> None:
    before = await log.streams()
    for line, code in {
        "alter clicks,nosuch --config retention.ms=1h": 1,
        "alter no* --config retention.ms=1h": 1,
        "alter cl*@1 --config retention.ms=1h": 2,
        "alter cl* --config retention.ms=1h --config nosuch=1": 2,
        "alter clicks --config nosuch=default": 1,
        "trim clicks,nosuch --before latest": 1,
        "trim cl* --before 1": 2,
    }.items():
        assert (await shell(f"stream {line} --yes")).code == code, line
    assert await log.streams() == before


async def test_lower_retention_has_an_estimate(log, shell) -> None:
    async def loss(setting: str) -> tuple[int, dict[str, int]]:
        done = await shell(f"stream alter clicks --config {setting} --dry-run --json")
        found = json.loads(done.stdout)["streams"][0]["loss"]
        return found["records"], found["unread"]

    assert await loss("retention.records=1") == (6, {"slow": 5, "view": 2})
    for setting in ("retention.bytes=0", "retention.ms=0", "cleanup.policy=compact"):
        assert await loss(setting) == (8, {"slow": 7, "view": 3}), setting
    assert await loss("retention.ms=-1") == (0, {})
    altered = await shell("stream alter clicks --config retention.records=1")
    assert (altered.code, "slow has not read 5" in altered.stderr) == (0, True)
    assert await loss("retention.records=2") == (0, {})
    await log.alter_stream("clicks", {"cleanup.policy": "compact"})
    assert await loss("retention.ms=0") == (0, {})
    assert (await loss("cleanup.policy=compact,delete"))[0] == 6


async def test_estimate_by_age_finds_the_first_recent_append(log, monkeypatch) -> None:
    since = (await log.stream("clicks@1")).last_timestamp + 2
    await until(lambda: time.time() * 1000 > since + 2, "a later time")
    await log.produce("clicks@1", [Record("backdated", timestamp="-9h")] * 7)
    monkeypatch.setattr(retention, "time", SimpleNamespace(time=lambda: (since + HOUR_MS) / 1000))
    partition = await log.stream("clicks@1")
    assert (await retention.estimate_removal(log, partition, {"retention.ms": HOUR_MS})).before == 4


async def test_failed_lookup_does_not_affect_the_plain_forms(log, shell, monkeypatch) -> None:
    async def refuse(*_, **__):
        raise Forbidden("a proxy allows no listing")

    monkeypatch.setattr(AsyncClient, "_list_groups", refuse)
    for line in ("trim clicks@0 --before 2", "alter clicks --config retention.records=1"):
        assert (await shell(f"stream {line}")).code == 0
    assert "could not be listed" in (await shell("stream rm clicks --dry-run")).stderr
    monkeypatch.undo()


async def test_declaration_detects_and_repairs_drift(client, shell) -> None:
    line = "stream create s --partitions 2 --config retention.ms=7d"
    assert (await shell(f"{line} --update --dry-run")).code == 1
    assert await client.streams() == []
    for options in ("--update", "--update", "--update --dry-run", ""):
        done = await shell(f"{line} {options}")
        assert (done.code, done.stderr) == (0, ""), options
    await client.alter_stream("s", {"retention.ms": "1h", "retention.records": 5})
    noted = await shell(line)
    assert (noted.code, "1h → 7d" in noted.stderr) == (0, True)
    drifted = await shell(f"{line} --update --dry-run")
    assert (drifted.code, drifted.stdout.decode()) == (1, "s:\n  retention.ms: 1h → 7d\n")
    assert (await shell(f"{line.replace('2', '3')} --update")).code == 1
    assert (await retention_ms(client))["s@0"] == HOUR_MS
    config = json.loads((await shell(f"{line} --update --json")).stdout)["config"]
    assert (config["retention.ms"], config["retention.records"]) == (7 * 24 * HOUR_MS, 5)


async def test_preview_of_a_deletion_names_the_uses_on_stderr(log, shell) -> None:
    done = await shell("stream rm clicks --dry-run")
    assert done.stdout == b"clicks: 8 records\n1 stream would be deleted\n"
    assert done.stderr.startswith("clicks: last append at 2")
    assert done.stderr.endswith("; groups: done, slow, view\n")


def test_groups_and_settings_are_completed(url: str) -> None:
    def complete(*words: str) -> list[str]:
        completer = ShellComplete(cute, {}, "cute", "_CUTE_COMPLETE")
        return [item.value for item in completer.get_completions([*words[:-1]], words[-1])]

    with Client([url]) as log:
        log.commit_offset("billing", "@*", 0)
    assert complete("group", "commit", "--server", url, "bi") == ["billing"]
    assert complete("stream", "alter", "s", "--config", "retention.m") == ["retention.ms="]
