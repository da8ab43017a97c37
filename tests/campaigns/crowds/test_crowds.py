"""A small run of the campaign, and the checks on which its verdict rests."""

from __future__ import annotations

import pytest

from campaigns.crowds import __main__ as crowds
from campaigns.crowds.behaviours import WAYS
from campaigns.crowds.neighbours import Result, late_neighbours
from campaigns.crowds.records import Source, Tally, WrongResult, value_of

pytestmark = pytest.mark.slow

SOURCE = Source("orders", 7, 3)
RESPONSE = b"".join(b'{"value":"%b"}' % value_of(7, offset) for offset in range(3))


@pytest.mark.parametrize("piece_bytes", [5, 70_000, len(RESPONSE)])
def test_tally_finds_records_across_pieces(piece_bytes: int) -> None:
    tally = Tally(SOURCE)
    for start in range(0, len(RESPONSE), piece_bytes):
        tally.feed(RESPONSE[start : start + piece_bytes])
    assert (tally.offsets, tally.is_complete) == ([0, 1, 2], True)


def test_tally_is_incomplete_with_a_gap() -> None:
    tally = Tally(SOURCE)
    tally.feed(value_of(7, 0) + value_of(7, 2) + value_of(7, 2))
    assert (tally.next_offset, tally.is_complete) == (1, False)


@pytest.mark.parametrize(
    "data", [RESPONSE[:50_000] + RESPONSE[50_001:], value_of(8, 0)], ids=["damaged", "foreign"]
)
def test_tally_rejects_a_wrong_record(data: bytes) -> None:
    with pytest.raises(WrongResult):
        Tally(SOURCE).feed(data)


@pytest.mark.parametrize(
    ("way", "behaviour", "late"),
    [
        ("backups", "fast", ["worker", "backup", "large-page"]),
        ("frames", "stalled", ["worker", "backup"]),
        ("backups", "stalled", ["worker"]),
    ],
)
def test_only_large_reads_and_backups_behind_backups_may_wait(way, behaviour, late) -> None:
    pauses_s = {"append": 5.0, "worker": 5.1, "backup": 20.0, "large-page": 20.0}
    assert late_neighbours(Result(pauses_s, 0, 0, 0), way, behaviour) == late


async def test_each_way_completes_and_added_memory_is_judged() -> None:
    words = f"--clients {len(WAYS)} --security tls --behaviours gone --seconds 1 --added-mib 1"
    options = crowds.parse(words.split())
    faults = [fault async for _, faults in options.run(options) for fault in faults]
    assert faults == ["a node added more than 1 MiB"]
