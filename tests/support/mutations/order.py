"""Deliberate bugs in the global order."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.replication.state import batch_writer
from cute_logger.replication.state.global_order.removals import Removals
from cute_logger.replication.streams.global_order import order, positions
from cute_logger.replication.streams.global_order.merge import Merge
from cute_logger.storage.compaction.batch_rewriter import BatchRewriter
from cute_logger.testing.sim.engine.modes import Mode
from support.mutations.registry import mutation

ORDER = Mode(
    "order",
    {"restart": 1},
    think_s=0.05,
    readers=1,
    consumers=1,
    claimers=0,
    workers=0,
    duration_s=10.0,
    has_indexes=False,
    varies=False,
)


@mutation("the batches of an entry are not numbered", "BatchWriter.build", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    original = batch_writer.build_batch
    patch.setattr(
        batch_writer, "build_batch", lambda *args, number, **rest: original(*args, **rest)
    )


@mutation("compaction moves records in the order", "BatchRewriter._finish_batch", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    original = BatchRewriter.__init__
    patch.setattr(BatchRewriter, "__init__", lambda *args, keeps_positions: original(*args))


@mutation("a deleted stream is no gap", "Removals.record_deletion", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Removals, "record_deletion", lambda *_, **__: None)


@mutation("a trim is no gap", "Removals.record_trim", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Removals, "record_trim", lambda *_: None)


@mutation("a trim's gap reaches to the end of its segment", "Order._trimmed_through", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    async def through(self: Any, stream: Any, trim: Any, start: int) -> int:
        return int(trim.through)

    patch.setattr(order.GlobalOrder, "_trimmed_through", through)


@mutation("removals are not in the checkpoint", "Removals.load", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Removals, "load", lambda *_: None)


@mutation("a page's end is remembered behind what it has not given", "Merge.stream_offsets", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    original = Merge.stream_offsets
    patch.setattr(
        Merge, "stream_offsets", lambda self, index: original(self, index + self._sign * 10**6)
    )


@mutation("a search for a place ends one entry late", "Order._seek", ORDER)
def _(patch: pytest.MonkeyPatch) -> None:
    def late(stream: Any, place: positions.GlobalPosition, *rest: Any) -> positions.OffsetBounds:
        return positions.offset_bounds(stream, positions.GlobalPosition(place.entry + 1), *rest)

    patch.setattr(order, "offset_bounds", late)
