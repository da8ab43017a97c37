"""Particular warnings of trims, alterations and moves; `test_previews.py` checks their counts."""

from __future__ import annotations

import json
import re
import time
from datetime import UTC, datetime

import pytest

from cute_logger.client import AsyncClient, Forbidden, OutcomeUnknown, Record
from cute_logger.client.transport.caller import ClusterCaller

pytestmark = [pytest.mark.real, pytest.mark.slow]


@pytest.fixture
async def log(client: AsyncClient) -> AsyncClient:
    """Two partitions of `s`, each with four old records; the group `g` has read the first."""
    await client.create_stream("s", partitions=2)
    for name in ("s@0", "s@1"):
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
        "-6min": r"cut-off is \d{4}-.* min ago\n.*8 of 8 records, which is all of them",
        "3": "offset 3\n.*3 of 4 records in s@0;",
        now: f"use @{now}\n",
        now * 1000: f"use @{now}\n",
    }.items():
        name = "s@0" if before == "3" else "s"
        preview = await shell(f"stream trim {name} --before {before} --dry-run")
        assert re.search(expected, preview.stderr)


@pytest.mark.parametrize("path", ["/v1/groups", "/v1/indexes", "/v1/dead-letters"])
async def test_forbidden_check_is_named_and_stops_nothing(log, shell, monkeypatch, path) -> None:
    with monkeypatch.context() as patch:
        forbid(patch, path)
        for line in (
            "trim s@0 --before 2 --include-state",
            "trim s@1 --before latest --yes --include-state",
            "alter s,s* --config retention.records=1 --yes",
            "rm s",
        ):
            done = await shell(f"stream {line}")
            assert done.code == 0
            assert re.search("could not check .*: not through this proxy", done.stderr), line
            assert ("group g has not read" in done.stderr) == (path != "/v1/groups")
    assert await log.streams() == []


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("stream trim s --before -6m --yes", "minutes or months"),
        ("stream trim s --before 2999-01-01 --yes", "in the future"),
        ("group rm g* --idle 6m", "minutes or months"),
        ("group rm g* --idle 86400", "no unit"),
    ],
)
async def test_removal_refuses_a_doubtful_time(log, shell, line: str, cause: str) -> None:
    done = await shell(line)
    assert (done.code, cause in done.stderr) == (2, True)
    assert (await log.stream("s@0")).log_start_offset == 0


async def test_stream_of_unknown_kind_is_not_trimmed(log, shell, monkeypatch) -> None:
    forbid(monkeypatch, "/v1/indexes")
    for words in ("s --before latest --yes", "s* --before latest --yes", "s@0 --before 1"):
        assert (await shell(f"stream trim {words}")).code == 1
    assert (await log.stream("s@0")).log_start_offset == 0


async def test_trim_by_time_keeps_recent_records_with_timestamps_in_seconds(log, shell) -> None:
    two_hours_ago = datetime.fromtimestamp((time.time() - 7200) / 1000, UTC)
    await log.produce("s@1", Record("in seconds", timestamp=two_hours_ago))
    await log.produce("s@1", "new")
    await log.trim("s@1", 4)
    for words in ("s --before -3h", "s* --before -3h", "s@1 --before -3h"):
        done = await shell(f"stream trim {words} --yes")
        assert (done.code, "s@1 has timestamps in seconds" in done.stderr) == (1, True), words
    assert (await log.stream("s@1")).log_start_offset == 4
    assert (await shell("stream trim s --before -1h --yes")).code == 0
    assert (await log.stream("s@1")).log_start_offset == 5


async def test_move_to_a_trimmed_time_is_refused(log, shell) -> None:
    await log.produce("s@1", "new")
    await log.trim("s@1", 4)
    for words in ("s -3h", "s@1 -3h", "-3h --all", "s -3h --dry-run", "@s -3h"):
        done = await shell(f"group commit g {words}")
        assert (done.code, "removed by a trim" in done.stderr) == (1, True), words
    assert [each.offset for each in (await log.group("g")).streams] == [1, 1]
    for words in ("s@0 -3h", "s -1h", "s earliest"):
        assert (await shell(f"group commit g {words}")).code == 0, words
    assert [each.offset for each in (await log.group("g")).streams] == [0, 4]


@pytest.fixture
async def shop(client: AsyncClient) -> AsyncClient:
    """A plain stream, a compacted one and an application's, each with one old record."""
    await client.create_stream("shop-prices", {"cleanup.policy": "compact,delete"})
    for name in ("shop-log", "shop-prices", "shop-events"):
        await client.produce(name, Record("1", key="a", timestamp="-2h"), create=True)
    await client.create_index("shop-events", "by-event", "header:event")
    return client


async def trimmed_streams(client: AsyncClient) -> set[str]:
    return {each.name for each in await client.streams() if each.log_start_offset}


async def test_wildcard_trims_state_only_on_request(shop, shell) -> None:
    done = await shell("stream trim shop-* --before -1h --yes --json")
    skipped = {"shop-prices": "compacted", "shop-events": "eventsourcing"}
    assert (done.code, json.loads(done.stdout)["skipped"]) == (0, skipped)
    assert await trimmed_streams(shop) == {"shop-log"}
    assert (await shell("stream trim shop-* --before -1h --yes --include-state")).code == 0
    assert await trimmed_streams(shop) == {"shop-log", *skipped}


@pytest.mark.parametrize("name", ["shop-prices", "shop-events"])
async def test_trim_that_names_state_is_refused(shop, shell, name: str) -> None:
    for words in (f"{name} --before 1", f"{name}@0 --before -1h", f"shop-*,{name} --before latest"):
        done = await shell(f"stream trim {words} --yes")
        assert (done.code, "pass --include-state" in done.stderr) == (1, True), words
    assert (await shell(f"stream trim {name} --before -3h --yes")).code == 0  # removes nothing
    assert not await trimmed_streams(shop)
    assert (await shell(f"stream trim {name} --before 1 --include-state")).code == 0
    assert await trimmed_streams(shop) == {name}


async def test_wildcard_lowers_no_retention_of_state(shop, shell) -> None:
    done = await shell("stream alter shop-* --config retention.ms=1d --yes --json")
    assert (done.code, json.loads(done.stdout)["altered"]) == (1, ["shop-log"])
    assert "shop-events was not altered: it belongs to an eventsourcing" in done.stderr
    assert (await shell("stream alter shop-*,shop-prices --config segment.ms=1d --yes")).code == 0
    both = "shop-events,shop-prices"
    assert (await shell(f"stream alter {both} --config retention.ms=1d --yes")).code == 0
    assert (await shell("stream alter shop-* --config retention.ms=2d --yes")).code == 0


async def test_preview_counts_the_dead_letters_of_a_streams_jobs(client, shell) -> None:
    await client.create_stream("failed")
    for name, count in ("orders", 3), ("mails", 1):
        await client.produce(name, ["job"] * count, create=True)
        options = {"attempts": 1, "dead_letters": "failed", "until_empty": True}
        async with client.work(name, group="g", **options) as jobs:
            async for job in jobs:
                async with job:
                    job.reject("no")
    await client.dismiss("failed", 0)
    expected = "orders: its jobs have 2 open dead letters in failed"
    for line in ("rm orders --dry-run", "trim orders --before 3", "rm orders"):
        assert expected in (await shell(f"stream {line}")).stderr, line


async def test_skip_state_also_skips_a_named_stream(client, shell) -> None:
    await client.create_stream("prices", {"cleanup.policy": "compact,delete"})
    await client.produce("prices", "1", key="a")
    for before in ("1", "latest"):
        done = await shell(f"stream trim prices --before {before} --skip-state --json")
        assert (done.code, json.loads(done.stdout)["skipped"]) == (0, {"prices": "compacted"})
        assert "prices is skipped: it is compacted" in done.stderr
    assert (await client.get("prices", "a")).value == b"1"


@pytest.mark.parametrize(
    "line",
    [
        "stream trim wide@0 --before 1",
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
        await client.commit_offset(f"g{number}", "wide@0", 0)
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
    monkeypatch.setattr(AsyncClient, "transact", time_out)
    for words in ("s@1 latest", "-1h --all --json"):
        done = await shell(f"group commit g {words}")
        assert done.code == 3
        assert f": cute group commit g s@1 1 --server {url}\n" in done.stderr


async def test_way_back_names_each_partition(log, shell) -> None:
    moved = await shell("group commit g latest --all")
    lines = re.findall("to return to them: cute (.*)", moved.stderr)
    assert [(await shell(line)).stderr for line in lines] == ["", ""]
    assert [each.offset for each in (await log.group("g")).streams] == [1, 1]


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
    for words, skipped in {
        "s@0 3": "3 unread records of s@0",
        "@s -1": "unread records of @s",
    }.items():
        preview = await shell(f"group commit new {words} --dry-run")
        assert f"new would skip {skipped}" in preview.stderr


@pytest.mark.parametrize("words", ["alter s* --yes", "create s --update"])
async def test_alteration_names_unread_records_once(log, shell, words: str) -> None:
    done = await shell(f"stream {words} --config retention.records=1")
    assert done.stderr.count("group g has not read") == 1
