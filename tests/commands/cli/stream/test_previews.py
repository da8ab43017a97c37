"""Each preview is compared with the real outcome: nothing is lost that it did not name."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import pytest

from cute_logger.commands.cli.group import rm as group_rm_command
from cute_logger.commands.cli.shared import changes
from cute_logger.commands.cli.stream import command as streams_command
from support.extent import extent
from support.mixed_workload import (  # noqa: F401
    DAYS,
    VIEW,
    Place,
    Snapshot,
    Workload,
    mixed_cluster,
    topic_of,
    workload,
)
from support.seeds import seeds

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.parametrize("seed", seeds(extent(1, 10))),
]

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (changes, group_rm_command, streams_command):
        monkeypatch.setattr(module, "can_prompt", lambda: True)


def warnings_in(stderr: str) -> list[str]:
    """Return the warnings, without the tense and the time that differ between runs."""
    text = re.sub(r"(cut-off is) \d.*", r"\1", stderr).replace("would skip", "skips")
    return re.findall(r"^.*(?:cut-off|loses|warning|skip|could not).*$", text, re.MULTILINE)


async def rehearse(site: Workload, line: str, *, asks: bool) -> tuple[Snapshot, str]:
    """Run a dry run, a declined prompt and the change; return the old state and the warnings."""
    before = await site.snapshot()
    expected = warnings_in((await site.cute(f"{line} --dry-run")).stderr)
    if asks:
        assert warnings_in((await site.cute(line, b"n\n")).stderr) == expected
    assert await site.snapshot() == before
    done = await site.cute(f"{line} --yes" if asks else line)
    assert (done.code, warnings_in(done.stderr)) == (0, expected)
    assert "could not check" not in done.stderr
    return before, done.stderr


def number_in(text: str, pattern: str) -> int:
    return max(map(int, re.findall(pattern, text)), default=0)


async def check_removal(site: Workload, line: str, *, asks: bool = True) -> set[Place]:
    """Compare the warnings with the records that a command removes, and return those."""
    before, stderr = await rehearse(site, line, asks=asks)
    if "--config" in line:
        await site.wait_for_retention()
    removed = before.records - (await site.snapshot()).records
    for topic in {topic_of(name) for name, _ in before.records}:
        lost = {place for place in removed if topic_of(place[0]) == topic}
        own = re.findall(rf"^(?:cute: )?(?:warning: )?{re.escape(topic)}:? .*", stderr, re.M)
        check_stream(before, lost, "\n".join(own))
    return removed


def check_stream(before: Snapshot, lost: set[Place], text: str) -> None:
    is_exact = "(an estimate)" not in text
    count = number_in(text, r"loses (?:up to )?(\d+) of")
    if "loses about" not in text:
        assert count == len(lost) if is_exact else count >= len(lost), text
    for group, pending in before.pending.items():
        named = number_in(text, rf"group {group} has (?:not read )?(\d+)")
        assert named >= len(pending & lost), (group, text)
        if is_exact and group not in before.open_jobs:
            assert named == len(pending & lost), (group, text)
    for group, jobs in before.open_jobs.items():
        assert number_in(text, rf"group {group} loses up to (\d+) open job") >= len(jobs & lost)
    assert number_in(text, r"up to (\d+) open dead letter") >= len(before.open_letters & lost)
    for words, needed in {
        "will be lost": before.open_letters,
        "current values": before.current_values,
        "needs all of its events": before.events,
        "sends files again": {place for place in lost if place[0].endswith(".positions")},
    }.items():
        if needed & lost:
            assert words in text
        elif is_exact:
            assert words not in text


async def check_move(site: Workload, group: str, words: str) -> int:
    """Compare the warnings with the skipped records, and return to those; return their number."""
    before, stderr = await rehearse(site, f"group commit {group} {words}", asks=False)
    skipped = before.pending[group] - (await site.snapshot()).pending[group]
    if group == "view":
        assert (f"skips unread records of {VIEW}" in stderr) == bool(skipped)
    elif group in before.open_jobs:
        assert number_in(stderr, r"up to (\d+) open job") >= len(skipped)
    else:
        named = re.findall(r"skips (\d+) unread records? of ([\w@-]+)", stderr)
        assert {name: int(count) for count, name in named} == Counter(name for name, _ in skipped)
    for line in re.findall(r"to return to them.*?: cute (.*)", stderr):
        assert (await site.cute(line)).code == 0
    assert (await site.snapshot()).pending[group] >= before.pending[group]
    return len(skipped)


async def test_trims(workload: Workload) -> None:
    random = workload.random
    for name in ("shop-orders@0", "shop-orders@2", "shop-prices", "shop-mails"):
        line = f"stream trim {name} --before {random.randrange(1, DAYS // 2)} --include-state"
        assert await check_removal(workload, line, asks=False)
    for offset in (2, random.randrange(3, 9)):  # the first two letters are dismissed
        line = f"stream trim shop-mails.dead --before {offset}"
        assert await check_removal(workload, line, asks=False)
    line = f"stream trim shop-* --before -{random.randint(2, 14)}d --include-state"
    assert await check_removal(workload, line)
    await check_removal(workload, "stream trim shop-* --before latest")
    left = await workload.snapshot()
    assert left.events
    kept = {name for name, _ in left.records - left.events}
    assert kept == {"shop-prices", "shop-logs.positions"}
    line = "stream trim shop-* --before latest --include-state"
    assert await check_removal(workload, line) == left.records


async def test_lower_retention(workload: Workload) -> None:
    random = workload.random
    for line in (
        f"create shop-orders --update --config retention.records={random.randint(16, 19)}",
        f"alter shop-orders --config retention.bytes={random.randint(25, 38)}KiB",
    ):
        assert await check_removal(workload, f"stream {line}", asks=False)
    names = ",".join({topic_of(each.name) for each in await workload.log.streams("shop-*")})
    line = f"stream alter {names} --config cleanup.policy=delete --config retention.ms=0"
    await check_removal(workload, line)
    assert not (await workload.snapshot()).records


async def test_deletions(workload: Workload) -> None:
    names = ["shop-orders", "shop-prices", "shop-mails", "shop-mails.dead", "shop-logs.positions"]
    for name in [*workload.random.sample(names, 2), "shop-*"]:
        assert await check_removal(workload, f"stream rm {name}")


async def test_moves(workload: Workload) -> None:
    random = workload.random
    for group, stream in {
        "mailer": "shop-mails",
        "billing": "shop-orders@0",
        "kafka": "shop-orders@1",
        "partial": "shop-orders@2",
        "view": VIEW,
    }.items():
        targets = [f"{stream} -{random.randint(1, 9)}", f"-{random.randint(1, DAYS)}d --all"]
        for words in random.sample(targets, 2):
            await check_move(workload, group, words)
        assert await check_move(workload, group, f"{topic_of(stream) or VIEW} latest --all")


async def test_history_dismissals_and_group_removals(workload: Workload, tmp_path: Path) -> None:
    """History's trim has no preview, so it must remove nothing that is needed."""
    await workload.log.commit_offset("billing", "shop-orders@0", DAYS - 1)
    before = await workload.snapshot()
    done = await workload.cute(f"history copy shop-* {tmp_path}/history --trim-older-than 1d")
    assert done.code == 0, done.stderr
    needed = before.events.union(before.current_values, *before.pending.values())
    assert needed <= (await workload.snapshot()).records

    line = f"group dismiss shop-mails.dead --until {workload.random.randrange(3, 9)}"
    listed = (await workload.cute(f"{line} --dry-run")).stdout.splitlines()
    await workload.cute(line)
    dismissed = before.open_letters - (await workload.snapshot()).open_letters
    assert {offset for _, offset in dismissed} == {int(row.split()[0]) for row in listed} != set()

    _, first = await rehearse(workload, "group rm billing", asks=False)
    _, others = await rehearse(workload, "group rm *", asks=True)
    for group in ("billing", "kafka", "cache", "mailer"):
        for name, count in Counter(name for name, _ in before.pending[group]).items():
            pattern = rf"group {group} loses its offset \d+ in {name}, where it has up to (\d+)"
            assert number_in(first + others, pattern) == count
    assert f"in {VIEW}, where it has unread records" in others
