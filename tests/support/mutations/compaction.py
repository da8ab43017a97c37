"""Deliberate bugs in compaction."""

from __future__ import annotations

import pytest

from cute_logger.replication.state.stream import Stream
from cute_logger.replication.streams.snapshots import staging as install
from cute_logger.storage.compaction.sorted_keys import SortedKeys
from cute_logger.storage.log.log import LogState
from cute_logger.storage.segments.names import SegmentName
from cute_logger.storage.segments.store import Store
from cute_logger.storage.segments.writer import SegmentWriter
from cute_logger.testing.sim.engine.clients import keyed_appenders
from support.mutations.registry import mutation
from support.mutations.snapshots import STOPS_IN_THE_MIDDLE, trimmed_files_go_first


@mutation("a compacted segment is in its place before it is synced", "SegmentWriter", "power")
def _(patch: pytest.MonkeyPatch) -> None:
    original = SegmentWriter.finish

    def finish(self: SegmentWriter, digest: bytes) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(Store, "sync", lambda self: None)
            original(self, digest)

    patch.setattr(SegmentWriter, "finish", finish)


mutation(
    "files go before the checkpoint that forgets them",
    "Persistence._checkpoint_steps",
    STOPS_IN_THE_MIDDLE,
)(trimmed_files_go_first)


@mutation(
    "tombstones go before anybody can have seen them",
    "Stream.tombstones_below",
    "calm",
)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Stream, "tombstones_below", lambda self, now_ms: self.next_offset)


def keys_exceed_a_pass(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(keyed_appenders, "KEYS", 30)
    patch.setattr(keyed_appenders, "THINK_S", 0.05)


@mutation(
    "a sorted pass removes the record after the replaced one",
    "SortedKeys._remove",
    "calm",
    provoke=keys_exceed_a_pass,
)
def _(patch: pytest.MonkeyPatch) -> None:
    remove = SortedKeys._remove
    patch.setattr(SortedKeys, "_remove", lambda self, number: remove(self, number + 1))


@mutation("a snapshot keeps what was compacted there", "staging.plan_pieces", "snapshots")
def _(patch: pytest.MonkeyPatch) -> None:
    def sizes(state: LogState) -> dict[SegmentName, int]:
        return {SegmentName(base): size for base, size in state.segments}

    patch.setattr(install, "segment_sizes", sizes)
