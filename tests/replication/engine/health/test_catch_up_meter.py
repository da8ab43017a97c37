"""A catch-up's progress survives new offers, and its estimated end follows the recent rate."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cute_logger.common.health.catch_up import notes
from cute_logger.common.health.model import CatchUp
from cute_logger.common.health.status import ClusterInfo, NodeInfo
from cute_logger.common.health.verdict import assess
from cute_logger.common.units import GiB
from cute_logger.replication.engine.health.catch_up_meter import CatchUpMeter
from cute_logger.replication.model.cluster_status import CatchUpReport, Health, Service
from cute_logger.replication.streams.snapshots.catchup import FetchProgress


class Fetch:
    """A fetch of 10,000 bytes, of which an earlier process has staged 4,000."""

    def __init__(self) -> None:
        self.meter = CatchUpMeter()
        self.now = 100.0
        self.received_bytes = 0

    def run(self, seconds: int, bytes_per_s: int) -> CatchUpReport | None:
        for _ in range(seconds):
            self.now += 1
            self.received_bytes += bytes_per_s
            progress = FetchProgress(4_000 + self.received_bytes, 10_000)
            report = self.meter.measure(self.now, progress, self.received_bytes, 7)
        return report


def test_the_estimate_follows_the_recent_rate() -> None:
    fetch = Fetch()
    assert fetch.run(1, 100) == (4_100, 10_000, None)
    assert fetch.run(9, 100) == (5_000, 10_000, 50_000)
    assert fetch.run(100, 10) == (6_000, 10_000, 400_000)


def test_the_estimate_is_steady_between_the_steps_of_a_slow_fetch() -> None:
    fetch = Fetch()
    for _ in range(2):
        fetch.run(9, 0)
        fetch.run(1, 1_000)
    assert fetch.run(1, 0) == fetch.run(8, 0) == (6_000, 10_000, 40_000)


def test_a_stalled_fetch_has_no_estimate_until_it_continues() -> None:
    fetch = Fetch()
    fetch.run(10, 100)
    assert fetch.run(21, 0) == (5_000, 10_000, None)
    assert fetch.run(2, 100) == (5_200, 10_000, 48_000)


def test_progress_stays_between_offers_and_ends_once_the_log_serves() -> None:
    fetch = Fetch()
    assert fetch.meter.measure(fetch.now, None, 0, 7) is None
    report = fetch.run(10, 100)
    assert fetch.meter.measure(fetch.now, None, 1_000, 7) == report
    assert fetch.meter.measure(fetch.now, None, 1_000, 8) is None


@pytest.mark.parametrize(
    ("catch_up", "words"),
    [
        (CatchUp(GiB, 4 * GiB, 180_400), "1 GiB of 4 GiB (25%), about 3 min left"),
        (CatchUp(GiB - 1, GiB, 0), "(99%), about 1 s left"),
        (CatchUp(0, GiB, None), "(0%); the time left is unknown"),
        (CatchUp(0, 0, None), "(100%)"),
    ],
)
def test_the_note_has_the_share_and_the_time_left(catch_up: CatchUp, words: str) -> None:
    node = NodeInfo("n2", None, None, "voter", "follower", 0, True, 0, catch_up=catch_up)
    (note,) = notes(ClusterInfo("id", "n1", "n1", 1, 9, 9, 9, [node]))
    assert words in note.reason


def test_a_node_that_cannot_fit_has_no_estimate() -> None:
    report = CatchUpReport(1, 2, 3)
    service = Service(0, False, 0, False, {}, catch_up=report, catch_up_missing_bytes=1)
    assert Health(service=service).status_fields()["catch_up"] == CatchUp(1, 2, None)


def test_doctor_takes_the_figures_of_a_cut_off_node_from_its_own_status() -> None:
    node = NodeInfo("n2", None, None, "voter", "follower", 0, True, 0)
    members = [replace(node, id="n1"), replace(node, connected=False)]
    leaders_view = ClusterInfo("id", "n1", "n1", 1, 9, 9, 9, members)
    itself = replace(
        node, catch_up=CatchUp(1, 2, 3), memory_high_ms=300_000, catch_up_missing_bytes=1
    )
    found = assess(leaders_view, 0, [replace(leaders_view, node="n2", nodes=[itself])])
    codes = {finding.code for finding in found.findings + found.notes}
    assert codes >= {"catch_up_no_space", "catch_up_progress", "memory_high"}
