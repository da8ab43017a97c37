"""Damaged bytes of the streams' segments, replaced from other nodes while everything goes on.

Replicas' segments are equal byte for byte, so what one node cannot read any more another one has.
Whoever comes upon damage reports the place: a reader, a node that wanted a copy, the scrub, the
start. One place at a time is taken up:

    is it still there?  →  ask the leader, then the others  →  mend, and verify what follows

A copy comes checked from the other node's own files, and is checked again here, against its
surroundings too, before anything is written. A place that nobody could help with is tried again
later; one whose stream was deleted or whose segment was trimmed away is forgotten.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from ...storage.errors import BadCopy, DamagedBatch
from ...storage.segments.names import generation_of
from ..disk.work_context import WorkContext
from ..measures import DamagedPlace
from ..peers.fetcher import PIECE_BYTES, Fetcher, Steps
from ..raft.messages import RepairData, RepairRead
from ..runtime import clock
from ..runtime.runtime import WorkerThread
from .scrub import Scrub

logger = logging.getLogger(__name__)

PLACES_MAX = 1_000
"""Damage found beyond that is forgotten, and found again later."""
COPY_BYTES_MAX = 1 << 20
"""Sent at a time to who asks for more; a larger batch goes whole."""
AGAIN_S = 1.0
"""Pause after all nodes were asked in vain; doubles up to …"""
AGAIN_S_MAX = 10.0
AWAY = "away"
"""Of a copy: its node cannot be reached, or did not answer."""
DAMAGED = "damaged"
"""Or the node has none."""
UNFIT = "unfit"
"""It does not belong where this node lacks one."""

Then = Callable[[bool], None]


@dataclass(slots=True)
class PendingRepair:
    """The damage at one offset of one stream."""

    stream_id: int
    damage: DamagedBatch
    repaired_bytes: int = 0
    failures: int = 0
    again_at: float = 0.0
    copies: dict[str, str] = field(default_factory=dict)
    """What was found of the other nodes' copies when they were last asked, by node."""
    waiting: list[Then] = field(default_factory=list)

    @property
    def key(self) -> tuple[int, int]:
        return self.stream_id, self.damage.offset

    @property
    def generation(self) -> int:
        """Of the segment: another one may be in its place by now."""
        return generation_of(self.damage.path)

    def facts(self) -> dict[str, object]:
        damage = self.damage
        return {"path": damage.path, "position": damage.position, "reason": damage.reason}


class Repaired(NamedTuple):
    """What became of an attempt."""

    written_bytes: int = 0
    end_offset: int | None = None
    """The place is repaired up to here; None: it is not."""
    damage: DamagedBatch | None = None
    """What is damaged now: before, at or behind the place."""
    refused: str | None = None
    """The copy was bad."""


class Repairs:
    def __init__(self, context: WorkContext, renew_checkpoint: Callable[[], None]) -> None:
        self._jobs = context.jobs
        self._core = context.core
        self._machine = context.machine
        self._stream_files = context.stream_files
        self._measures = context.measures
        self._post = context.core.gate.post
        self._wake = context.wake
        self._places: dict[tuple[int, int], PendingRepair] = {}
        self._fetcher = Fetcher(self._jobs, self._post)
        self._scrub = Scrub(context, self, renew_checkpoint)
        for stream_id, damage in self._stream_files.found_damaged:
            self._note(stream_id, damage)

    def report(self, stream_id: int, damage: DamagedBatch, then: Then | None = None) -> None:
        """Have a damaged batch repaired. `then` hears True when it is worth to look again, False
        when nobody could help for now.
        """
        place = self._note(stream_id, damage)
        self._wake()
        if then is None:
            return
        if place is None or (place.failures and place.again_at > clock.now()):
            then(False)
        else:
            place.waiting.append(then)

    def _note(self, stream_id: int, damage: DamagedBatch) -> PendingRepair | None:
        place = self._places.get((stream_id, damage.offset))
        if place is None and len(self._places) < PLACES_MAX:
            place = PendingRepair(stream_id, damage)
            self._places[place.key] = place
            logger.warning("damaged", extra=place.facts())
        return place

    def is_damaged(self, stream_id: int, offset: int) -> bool:
        return (stream_id, offset) in self._places

    @property
    def count(self) -> int:
        """How many places wait to be repaired."""
        return len(self._places)

    @property
    def unrepaired_count(self) -> int:
        """How many of them nobody could help with so far."""
        return sum(place.failures > 0 for place in self._places.values())

    def copies(self, stream_id: int, offset: int) -> dict[str, str]:
        """What was found of the other nodes' copies of a damaged batch, by node."""
        place = self._places.get((stream_id, offset))
        return place.copies if place is not None else {}

    def places(self, count_max: int) -> list[DamagedPlace]:
        """The first of them."""
        names = {stream.id: stream.name for stream in self._machine.streams.values()}
        return [
            DamagedPlace(
                names.get(place.stream_id),
                place.damage.base_offset,
                place.damage.position,
                place.damage.offset,
                place.damage.reason,
                place.copies,
            )
            for place in list(self._places.values())[:count_max]
        ]

    def poll(self) -> None:
        """Called now and then."""
        now = clock.now()
        self._scrub.poll(now)
        if self._fetcher.is_busy:
            self._fetcher.stop_waiting(now)
            return
        due = (place for place in self._places.values() if place.again_at <= now)
        place = next(due, None)
        if place is not None:
            self._take_up(place)

    # ---- this node's damage

    def _take_up(self, place: PendingRepair) -> None:
        peers = self._core.connected_members()
        others = [member.id for member in self._core.members.newest.members]
        node_id = self._core.members.node_id
        place.copies = {each: AWAY for each in sorted(others) if each != node_id}
        if not peers and len(others) > 1:
            # A start, or a cut: whoever waits goes on waiting.
            place.again_at = clock.now() + AGAIN_S
            return
        self._fetcher.begin(self._repair(place, peers))

    def _repair(self, place: PendingRepair, peers: list[str]) -> Steps:
        """Ask one node after the other, until one has a copy that fits."""
        generation = yield partial(self._stream_files.generation_at, *place.key)
        if generation != place.generation:
            self._end(place, "the damaged segment is gone")
            return
        for peer in peers:
            wanted = (*place.key, PIECE_BYTES, generation)
            answer = yield self._fetcher.ask(peer, RepairRead, *wanted)
            if answer is None:
                continue
            if answer.data is None:
                place.copies[peer] = DAMAGED
                continue
            repaired: Repaired = yield partial(self._write, place, answer.data)
            if repaired.refused is None:
                self._repaired(place, repaired)
                return
            facts = {**place.facts(), "peer": peer, "refused": repaired.refused}
            logger.warning("a bad copy", extra=facts)
            place.copies[peer] = UNFIT
        self._put_off(place)

    def on_data(self, peer: str, message: RepairData) -> None:
        """A copy arrived, or a refusal."""
        self._fetcher.answered(peer, message)

    def _write(self, place: PendingRepair, data: bytes) -> Repaired:
        files, (stream_id, offset) = self._stream_files, place.key
        if files.generation_at(stream_id, offset) != place.generation:
            return Repaired(end_offset=offset)
        try:
            behind, written = files.repair(stream_id, offset, data)
        except DamagedBatch as damage:
            return Repaired(damage=damage)
        except BadCopy as error:
            return Repaired(refused=str(error))
        try:
            files.verify(stream_id, behind, PIECE_BYTES)
        except DamagedBatch as damage:
            return Repaired(written, behind.offset, damage)
        return Repaired(written, behind.offset)

    def _repaired(self, place: PendingRepair, repaired: Repaired) -> None:
        written, end_offset, damage, _ = repaired
        place.repaired_bytes += written
        self._measures.repaired_bytes += written
        if end_offset is None:
            self._put_off(place)
        elif damage is not None and damage.offset == end_offset:
            self._go_on(place, damage)
            return
        else:
            self._end(place, "mended")
        if damage is not None:
            self.report(place.stream_id, damage)

    def _go_on(self, place: PendingRepair, damage: DamagedBatch) -> None:
        """The batch behind the repaired ones is damaged too: the same place, a little further."""
        del self._places[place.key]
        self._answer(place, True)
        place.damage = damage
        self._places.setdefault(place.key, place)

    def _end(self, place: PendingRepair, event: str) -> None:
        logger.info(event, extra={**place.facts(), "bytes": place.repaired_bytes})
        del self._places[place.key]
        self._answer(place, True)

    def _put_off(self, place: PendingRepair) -> None:
        """Nobody can help now, or something before it must be repaired first."""
        pause_s = min(AGAIN_S * 2**place.failures, AGAIN_S_MAX)
        place.failures = min(place.failures + 1, 10)
        place.again_at = clock.now() + pause_s
        if place.failures == 1:
            facts = {**place.facts(), "again_in_s": pause_s, "copies": place.copies}
            logger.warning("not mended yet", extra=facts)
        self._answer(place, False)

    def _answer(self, place: PendingRepair, is_repaired: bool) -> None:
        waiting, place.waiting = place.waiting, []
        for then in waiting:
            then(is_repaired)

    # ---- another node's damage

    def on_read(self, peer: str, request: RepairRead) -> None:
        """Send what another node lacks, if it is sound here."""
        job = partial(self._copy, request)
        self._jobs.run(WorkerThread.STREAMS, job, partial(self._copied, peer, request))

    def _copy(self, request: RepairRead) -> bytes | DamagedBatch | None:
        bytes_max = min(request.bytes_max, COPY_BYTES_MAX)
        try:
            return self._stream_files.copy(
                request.stream_id, request.offset, bytes_max, request.generation
            )
        except DamagedBatch as damage:
            return damage

    def _copied(
        self, peer: str, request: RepairRead, done: Future[bytes | DamagedBatch | None]
    ) -> None:
        data = done.result()
        if isinstance(data, DamagedBatch):
            self.report(request.stream_id, data)
            data = None
        self._post(peer, RepairData(request.request, data))
