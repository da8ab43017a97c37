"""Particular warnings of trims, alterations and moves; `test_previews.py` checks their counts."""

from __future__ import annotations

import json
import re
import time

import pytest

from cute_logger.client import AsyncClient, Forbidden, OutcomeUnknown, Record, partitions
from cute_logger.client.transport.caller import ClusterCaller

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(client: AsyncClient) -> AsyncClient:
    """Two partitions of `s`, each with four old records; the group `g` has read the first."""
    await client.create_stream("s", partitions=2)
    for name in ("s", "s@1"):
        await client.produce(name, [Record("old", timestamp="-2h")] * 4)
        await client.commit_offset("g", name, 1)
    return client


def forbid(patch: pytest.MonkeyPatch, path: str) -> None:
    send = ClusterCaller.call

    async def send_unless_forbidden(caller, call, *arguments, **options):
        if call.path == path:
            raise Forbidden("not through this proxy")
        return await send(caller, call, *arguments, **options)

    patch.setattr(ClusterCaller, "call", send_unless_forbidden)


async def test_trim_explains_its_cut_off(log, shell) -> None:
    now = int(time.time())
    for before, expected in {
        "-6m": r"cut-off is \d{4}-.* min ago\n.*8 of 8 records, which is all of them",
        "2999-01-01": "warning: the cut-off is 2999.* in the future",
        "3": "use --before TIME or latest\n.*offset 3\n.*3 of 4 records in s@0;",
        now: f"use @{now}\n",
        now * 1000: f"use @{now}\n",
    }.items():
        preview = await shell(f"stream trim s --before {before} --dry-run")
        assert re.search(expected, preview.stderr)


@pytest.mark.parametrize("path", ["/v1/groups", "/v1/indexes", "/v1/dead-letters"])
async def test_forbidden_check_is_named_and_stops_nothing(log, shell, monkeypatch, path) -> None:
    with monkeypatch.context() as patch:
        forbid(patch, path)
        for line in (
            "trim s --before 2",
            "trim s@1 --before latest --yes",
            "alter s* --config retention.records=1 --yes",
            "rm s",
        ):
            done = await shell(f"stream {line}")
            assert done.code == 0
            assert re.search("could not check .*: not through this proxy", done.stderr), line
            assert ("group g has not read" in done.stderr) == (path != "/v1/groups")
    assert await log.streams() == []


async def test_skip_state_trims_no_stream_of_unknown_kind(log, shell, monkeypatch) -> None:
    forbid(monkeypatch, "/v1/indexes")
    assert (await shell("stream trim s --before latest --skip-state --yes")).code == 1
    assert (await log.stream("s")).log_start_offset == 0


async def test_skip_state_also_skips_a_named_stream(client, shell) -> None:
    await client.create_stream("prices", {"cleanup.policy": "compact,delete"})
    await client.produce("prices", "1", key="a")
    assert "--skip-state" in (await shell("stream trim prices --before 1 --dry-run")).stderr
    for before in ("1", "latest"):
        done = await shell(f"stream trim prices --before {before} --skip-state --json")
        assert (done.code, json.loads(done.stdout)["skipped"]) == (0, {"prices": "compacted"})
        assert "prices is skipped: it is compacted" in done.stderr
    assert (await client.get("prices", "a")).value == b"1"


@pytest.mark.parametrize(
    "line",
    [
        "stream trim wide --before 1",
        "stream alter wide --config retention.records=1",
        "stream rm wide",
        "stream rm wid* --yes",
        "group rm g0",
    ],
)
async def test_change_names_as_many_positions_as_its_preview(client, shell, line: str) -> None:
    wide = await client.create_stream("wide", partitions=12)
    for number, name in enumerate(wide.partitions):
        await client.produce(name, [*"ab"])
        await client.commit_offset("g0", name, 0)
        await client.commit_offset(f"g{number}", "wide", 0)
    warning = r"group g\d+ (?:has not read|loses) [^;\n]*|could not"
    expected = re.findall(warning, (await shell(f"{line} --dry-run")).stderr)
    assert len(expected) == 12
    assert re.findall(warning, (await shell(line)).stderr) == expected


async def test_idle_deletion_is_announced(client, shell) -> None:
    await client.create_stream("chat")
    for option in ("--dry-run", ""):
        done = await shell(f"stream alter chat --config delete.idle.ms=1h {option}")
        assert re.search("chat will be deleted, with its groups' .* empty now", done.stderr)
    assert (await shell("stream alter chat --config delete.idle.ms=-1")).stderr == ""


async def test_move_names_the_pattern_that_it_leaves(log, shell) -> None:
    await log.commit_offset("g", "@s*", 0)
    await log.commit_offset("g", "@other", 0)
    for words in ("s earliest --all --dry-run", "s earliest --all", "s@1 0"):
        stderr = (await shell(f"group commit g {words}")).stderr
        assert ("give '@s*' as the stream" in stderr, "@other" in stderr) == (True, False)
    assert (await shell("group commit g earliest --all")).stderr == ""


async def test_way_back_is_printed_if_the_outcome_is_unknown(log, shell, url, monkeypatch) -> None:
    async def time_out(*_, **__):
        raise OutcomeUnknown("timed out")

    monkeypatch.setattr(AsyncClient, "commit_offset", time_out)
    for words in ("s@1 latest", "-1h --all --json"):
        done = await shell(f"group commit g {words}")
        assert done.code == 3
        assert f": cute group commit g s@1 1 --server {url}\n" in done.stderr


async def test_way_back_does_not_advise_a_move_by_time(log, shell) -> None:
    moved = await shell("group commit g latest --all")
    partitions._silenced_streams.clear()
    lines = re.findall("to return to them: cute (.*)", moved.stderr)
    first, second = [(await shell(line)).stderr for line in lines]
    assert ("use a time" in first, "such as s@1" in first, second) == (False, True, "")
    assert [each.offset for each in (await log.group("g")).streams] == [1, 1]
    partitions._silenced_streams.clear()
    assert "add --all" in (await shell("group commit g s earliest")).stderr


async def test_move_on_a_pattern_counts_entries_but_warns_only_of_records(log, shell) -> None:
    old = (await log.read_log_page("s", order="desc", limit=1)).records[0].index
    await log.commit_offset("view", "@s", old)
    await log.produce("s", "new")
    unread = (await log.read_log_page("s", old)).records[0].index
    for index in (unread - 1, unread):
        done = await shell(f"group commit view @s {index} --dry-run --json")
        assert json.loads(done.stdout)["positions"][0]["skipped"] == index - old > 0
        assert ("would skip" in done.stderr) == (index == unread)


async def test_dry_run_of_a_first_commit_names_the_skipped_records(log, shell) -> None:
    for words, skipped in {"s 3": "3 unread records of s", "@s -1": "unread records of @s"}.items():
        preview = await shell(f"group commit new {words} --dry-run")
        assert f"new would skip {skipped}" in preview.stderr


@pytest.mark.parametrize("words", ["alter s* --yes", "create s --update"])
async def test_alteration_names_unread_records_once(log, shell, words: str) -> None:
    done = await shell(f"stream {words} --config retention.records=1")
    assert done.stderr.count("group g has not read") == 1
