"""Consumer groups from the command line."""

from __future__ import annotations

import asyncio
import io
import json
import re
import resource

import pytest

from cute_logger.client import AsyncClient, GroupInfo, Record
from cute_logger.client.api.groups import GroupCalls
from cute_logger.client.errors import Unavailable
from cute_logger.commands.health import survey
from cute_logger.common.health.resources import FILES_MIN
from support.command import cute_here
from support.dead_letters import fail_jobs

pytestmark = pytest.mark.slow


@pytest.mark.real
@pytest.mark.quick
async def test_offsets_are_set_shown_and_removed(url: str) -> None:
    server = ("--server", url)
    await cute_here("stream", "create", "s", *server)
    await cute_here("produce", "s", *server, stdin=b"a\nb\nc\n")

    committed = await cute_here("group", "commit", "g", "s", "2", *server)
    assert committed.stdout == b"g goes on at offset 2 of s, 1 behind\n"
    committed = await cute_here("group", "commit", "g", "s", "1", "--json", *server)
    assert json.loads(committed.stdout)["lag"] == 2
    assert (await cute_here("group", "ls", *server)).stdout == b"g\ts\t1\t3\t2\t-\t-\n"
    info = json.loads((await cute_here("group", "info", "g", "--json", *server)).stdout)
    assert (info["name"], info["streams"][0]["offset"]) == ("g", 1)

    for place, offset in (("earliest", 0), ("end", 3), ("-10m", 0), ("-1", 2), ("latest", 3)):
        done = await cute_here("group", "reset", "g", "s", place, "--json", *server)
        assert json.loads(done.stdout)["offset"] == offset, place

    refused = await cute_here("group", "commit", "g", "s", "1", "--lease", "7", *server)
    assert (refused.code, b"lease" in refused.stderr.encode()) == (1, True)
    assert (await cute_here("group", "commit", "g", "s", "4", *server)).code == 1
    assert (await cute_here("group", "rm", "g", *server)).stdout == b"g deleted\n"
    assert (await cute_here("group", "info", "g", *server)).code == 1


@pytest.mark.real
@pytest.mark.quick
async def test_unused_groups_are_removed_together(url: str) -> None:
    async with AsyncClient([url]) as log:
        server = ("--server", url)
        await log.create_stream("s")
        for name in ("console-1", "console-2", "console-3", "billing"):
            await log.commit_offset(name, "s", 0)
        kept = await cute_here("group", "rm", "*", "--idle", "1h", *server)
        assert (kept.code, kept.stdout) == (0, b"0 groups deleted\n")
        lease = await log.lease("console-3", "s", ttl_ms=60_000)
        done = await cute_here("group", "rm", "console-*", "--json", *server)
        assert (done.code, json.loads(done.stdout)) == (1, {"deleted": ["console-1", "console-2"]})
        assert "console-3 was not deleted" in done.stderr
        await log.release_lease(lease)
        done = await cute_here("group", "rm", "*", "--idle", "1ms", *server)
        assert done.stdout == b"2 groups deleted\n"
        assert await log.groups() == []
        assert (await cute_here("group", "rm", "g", "--idle", "soon", *server)).code == 2


@pytest.mark.real
async def test_group_with_an_open_job_in_any_partition_is_not_idle(client, shell) -> None:
    await client.create_stream("mails", partitions=2)
    await client.produce("mails", "now")
    await client.produce("mails@1", "reminder", delay=3600)
    await client.produce("expired", "reminder", delay=3600, create=True)
    await client.produce("plain", "now", create=True)
    for group, stream in (("mailers", "mails"), ("trimmed", "expired"), ("finished", "plain")):
        async with client.work(stream, group=group, partition="all", until_empty=True) as jobs:
            async for job in jobs:
                async with job:
                    pass
    await client.trim("expired", 1)
    await client.produce("plain", "not reached by any worker")
    await client.commit_offset("consumer", "mails@0", 0)
    await client.commit_offset("pattern", "@mail*", 0)
    idle = ["consumer", "finished", "pattern", "trimmed"]

    assert "is kept" not in (await shell("group rm * --idle 1h")).stderr
    for options, expected in (
        ("--dry-run", {"matched": idle, "kept": []}),
        ("--yes", {"deleted": idle}),
    ):
        done = await shell(f"group rm * --idle 1ms --json {options}")
        assert (done.code, json.loads(done.stdout)) == (0, expected)
        assert re.findall("group (.*) is kept, because it has 1 open job", done.stderr) == [
            "mailers"
        ]
    assert [group.name for group in await client.groups()] == ["mailers"]
    assert (await shell("group rm mail*")).stdout == b"1 groups deleted\n"


@pytest.mark.real
@pytest.mark.parametrize(("log_start", "kept"), [(2, ["mailers"]), (3, [])])
async def test_removed_jobs_keep_a_group_only_while_a_finished_one_would_run_again(
    client, shell, log_start: int, kept: list[str]
) -> None:
    await client.produce("mails", ["reminder", "reminder"], delay=3600, create=True)
    await client.produce("mails", "now")
    async with client.work("mails", group="mailers", until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                pass
    await client.produce("mails", ["not reached by any worker"] * 5)
    await client.trim("mails", log_start)

    done = await shell("group rm * --idle 1ms --yes")
    assert (done.code, [group.name for group in await client.groups()]) == (0, kept)


@pytest.mark.real
@pytest.mark.quick
async def test_concurrently_removed_groups_are_not_an_error(url: str, monkeypatch) -> None:
    listed = GroupCalls.groups

    async def groups(client: GroupCalls, pattern: str) -> list[GroupInfo]:
        found = await listed(client)
        await client.delete_group("console-1")
        return found

    async with AsyncClient([url]) as log:
        await log.create_stream("s")
        for name in ("console-1", "console-2"):
            await log.commit_offset(name, "s", 0)
        monkeypatch.setattr(GroupCalls, "groups", groups)
        done = await cute_here("group", "rm", "console-*", "--server", url)
        assert (done.code, done.stdout) == (0, b"1 groups deleted\n"), done.stderr


@pytest.mark.real
async def test_in_flight_jobs_are_shown(url: str) -> None:
    async with AsyncClient([url]) as log:
        server = ("--server", url)
        await log.create_stream("s")
        await log.produce("s", [Record(b"a", b"k"), Record(b"b", b"k")])
        async with log.work("s", group="g") as jobs, await anext(jobs):
            taken, blocked = (await cute_here("group", "show", "g", *server)).stdout.splitlines()
            assert taken.startswith(b"s\t0\ttaken\t1\t")
            assert blocked == b"s\t1\tblocked\t0\t-\t0"
            listed = (await cute_here("group", "ls", *server)).stdout
            assert listed == b"g\ts\t0\t2\t1\tworkers: 1 taken, 1 blocked\t-\n"
            shown = json.loads((await cute_here("group", "show", "g", "--json", *server)).stdout)
            assert [job["offset"] for job in shown["s"]] == [0, 1]
        assert (await cute_here("group", "show", "h", *server)).code == 1


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


@pytest.mark.real
async def test_waiting_time_and_losses_are_shown_but_not_piped(url: str, monkeypatch) -> None:
    server = ("--server", url)
    async with AsyncClient([url]) as log:
        await log.produce("s", ["lost", "waits"], create=True)
        await log.commit_offset("g", "s", 0)
        await log.trim("s", 1)
    await asyncio.sleep(0.002)
    for words in (["ls"], ["info", "g"]):
        assert (await cute_here("group", *words, *server)).stdout == b"g\ts\t0\t2\t2\t-\t-\n"
        as_json = await cute_here("group", *words, "--json", *server)
        assert re.search(rb'"wait_ms": [1-9][0-9]*, "has_lost_records": true', as_json.stdout)
    notes = (await cute_here("group", "show", "g", *server)).stderr
    assert "record has been waiting for" in notes
    assert "g has no members at this moment" in notes
    piped = await cute_here("doctor", *server)
    assert b"group g" not in piped.stdout
    assert "group g has lost records of s" in piped.stderr
    monkeypatch.setattr(io, "TextIOWrapper", Terminal)
    assert b"group g has lost records of s" in (await cute_here("doctor", *server)).stdout
    shown = await cute_here("group", "ls", *server, COLUMNS="120")
    assert re.search(rb"WAITING.*\n.*[0-9] m?s", shown.stdout)
    assert "group g has lost records of s" in shown.stderr


@pytest.mark.real
async def test_dead_letters_are_sent_again(url: str) -> None:
    async with AsyncClient([url]) as log:
        server = ("--server", url)
        for stream in ("s", "dead"):
            await log.create_stream(stream)
        empty = await cute_here("group", "resend", "dead", *server)
        assert (empty.code, empty.stderr) == (0, "dead has no dead letters\n")
        await log.produce("s", ["a", "b"])
        async with log.work("s", group="g", attempts=1, dead_letters="dead") as jobs:
            for _ in range(2):
                async with await anext(jobs):
                    raise ValueError("no")
        assert (await cute_here("group", "resend", "dead", "1", *server)).stdout == (
            b"dead 1 is at offset 2 of s\n"
        )
        assert (await cute_here("group", "resend", "dead", *server)).stdout == (
            b"dead 0 is at offset 3 of s\ndead 1 is at offset 2 of s, where it was already\n"
        )
        filtered = await cute_here("group", "resend", "dead", "--error=no", *server)
        assert (filtered.stdout, filtered.stderr) == (b"", "dead has no matching dead letters\n")
        mistaken = await cute_here("group", "dead-letters", "s", *server)
        assert "such as s.dead" in mistaken.stderr


@pytest.mark.real
async def test_commands_given_the_queue_point_to_its_dead_letters(url: str) -> None:
    async with AsyncClient([url]) as log:
        await fail_jobs(log, "job", stream="deadlines", dead="deadlines.dead")
    for code, command, *words in (
        (0, "dead-letters"),
        (0, "resend"),
        (0, "resend", "--dry-run"),
        (0, "dismiss", "--all"),
        (0, "dismiss", "--error=no", "--json"),
        (0, "dismiss", "--all", "--dry-run"),
        (1, "resend", "0"),
        (1, "resend", "0", "--dry-run"),
        (1, "dismiss", "0"),
    ):
        done = await cute_here("group", command, "deadlines", *words, "--server", url)
        assert (done.code, "such as deadlines.dead" in done.stderr) == (code, True), (words, done)


@pytest.mark.real
@pytest.mark.parametrize("call", ["group_notes", "groups_on_patterns"])
async def test_doctor_reports_unchecked_groups(url, monkeypatch, call) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("too busy")

    usual = await cute_here("doctor", "--server", url)
    monkeypatch.setattr(survey, call, fail)
    for options in ([], ["--json"]):
        done = await cute_here("doctor", *options, "--server", url)
        assert done.code == usual.code
        assert "could not check the groups" in done.stderr
        assert "too busy" in done.stderr
        assert b"too busy" not in done.stdout


async def test_missing_or_invalid_arguments_are_usage_errors() -> None:
    for arguments in (("commit", "g", "s"), ("commit", "g", "s", "soon"), ("info",)):
        assert (await cute_here("group", *arguments)).code == 2


@pytest.mark.real
async def test_show_describes_groups_without_workers(url: str, caplog) -> None:
    async with AsyncClient([url]) as log:
        await log.create_stream("shown-events", partitions=2)
        await log.produce("shown-events@1", ["a", "b"])
        for stream in ("shown-events@0", "shown-events@1", "@shown-*"):
            await log.commit_offset("g", stream, 0)
        caplog.clear()
        shown = await cute_here("group", "show", "g", "--server", url)
        as_json = await cute_here("group", "show", "g", "--json", "--server", url)
        await log.delete_stream("shown-events")
    assert (shown.code, shown.stdout) == (0, b""), shown.stderr
    assert "shown-events@1: at offset 0; 2 behind\n" in shown.stderr
    assert "@shown-*: after index 0; lag " in shown.stderr
    assert "partitions" not in shown.stderr + caplog.text
    assert json.loads(as_json.stdout) == {
        "@shown-*": [],
        "shown-events@0": [],
        "shown-events@1": [],
    }


@pytest.mark.real
async def test_pattern_group_that_lost_records_is_reported(url: str) -> None:
    async with AsyncClient([url]) as log:
        await log.create_stream("cv-1")
        await log.commit_offset("g", "@cv-*", (await log.produce("cv-1", "read")).index)
        await log.produce("cv-1", "unread")
        listed = await cute_here("group", "ls", "--server", url)
        assert ("Raft entries" in listed.stderr, "removed" in listed.stderr) == (True, False)
        await log.delete_stream("cv-1")
        lost = "group g has lost records of @cv-*: they were removed before it read them"
        for words in (["ls"], ["info", "g"], ["show", "g"]):
            assert lost in (await cute_here("group", *words, "--server", url)).stderr
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)  # the node inherits it
        findings = ["few_files"] if 0 <= files_max < FILES_MIN else []
        checked = await cute_here("doctor", "--server", url)
        assert lost in checked.stdout.decode()
        assert checked.code == (1 if findings else 0)  # a gap is no finding
        report = json.loads((await cute_here("doctor", "--json", "--server", url)).stdout)
        assert [each["code"] for each in report["findings"]] == findings
        assert [each["code"] for each in report["notes"]] == ["group_gap"]
        await cute_here("group", "commit", "g", "@cv-*", "latest", "--server", url)
        assert (await log.group("g")).gaps == []
        assert b"lost records" not in (await cute_here("doctor", "--server", url)).stdout


@pytest.mark.real
async def test_pattern_group_has_a_gap_only_if_its_consumer_gets_one(url: str) -> None:
    async with AsyncClient([url]) as log:
        for name in ("cv-1", "cv-old", "other"):
            await log.create_stream(name)
        indexes = [(await log.produce("cv-1", value)).index for value in "abc"]
        for name in ("cv-old", "other"):
            await log.produce(name, "x")
        await log.delete_stream("other")
        await log.trim("cv-1", 2)  # in the middle of a segment
        for group, index in {"new": 0, "late": indexes[0], "prompt": indexes[1]}.items():
            await log.commit_offset(group, "@cv-*", index)
        assert [each.name for each in await log.groups() if each.gaps] == ["late"]

        await log.delete_stream("cv-old")
        async with log.consume_log("cv-*", group="new") as records:  # starts after the deletion
            await anext(records)
        assert [each.name for each in await log.groups() if each.gaps] == ["late", "prompt"]
