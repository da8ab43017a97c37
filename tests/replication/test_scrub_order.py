"""The order of a scrub's round, which must reach every segment of a node that restarts often."""

from __future__ import annotations

import pytest

from cute_logger.replication.config import Limits
from cute_logger.replication.state.commands import CreateStream
from cute_logger.replication.streams.repair import scrub
from cute_logger.storage.log.verify import VerifyCursor
from support.applied import Applied
from support.background import until_settled
from support.replicas import MakeCluster, append_of
from support.waiting import until


def test_round_covers_everything_and_can_begin_at_any_segment() -> None:
    applied = Applied()
    for name, segment_count in {"large": 5, "small": 1, "empty": 0, "medium": 3}.items():
        applied(CreateStream(name, {"segment.bytes": 600}, 1))
        for _ in range(segment_count):
            applied.append(bytes(400), stream=name)
    names = {stream.id: name for name, stream in applied.machine.streams.items()}
    later = {("large", n) for n in range(5)} | {("medium", n) for n in range(3)}
    starts = set()
    for percent in range(100):
        planner = scrub.RoundPlanner()
        planner._start_share = percent / 100
        first, *rest = [
            (names[stream_id], offset)
            for stream_id, start, end in planner.plan(applied.machine.streams.values(), 1)
            for offset in range(start, end)
        ]
        assert first == ("small", 0)
        assert sorted(rest[:-1]) == sorted(later)
        starts.add(rest[0])
    assert starts == later


@pytest.mark.slow
async def test_node_begins_inside_a_large_stream_and_wraps_around(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrub, "SMALL_STREAMS_S", 0)
    monkeypatch.setattr(scrub, "PIECE_BYTES", 2)
    monkeypatch.setattr(scrub.RoundPlanner, "_start_share", 0.6)
    cluster = await make_cluster(1, limits=Limits(scrub_bytes_per_s=0, scrub_pause_s=0.05))
    node = await cluster.leader()
    await node.writes.alter_stream("s", {"segment.bytes": 15_000}, timeout_s=60)
    for _ in range(4):
        await node.writes.append(append_of(bytes(10_000)), timeout_s=60)
    await until_settled(node)
    files = node._engine.recovered.stream_files
    offsets, verify = [], files.verify

    def recording(stream_id: int, at: VerifyCursor, bytes_max: int) -> object:
        offsets.append(at.offset)
        return verify(stream_id, at, bytes_max)

    monkeypatch.setattr(files, "verify", recording)
    node._engine._limits.scrub_bytes_per_s = 64 << 20
    await until(lambda: len(offsets) >= 5, "a round")
    assert offsets[:5] == [2, 3, 0, 1, 2]
