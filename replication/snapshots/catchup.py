"""Catch-up: fetches a snapshot from the leader when this node is too far behind for the log.

A few pieces are asked for at a time, and no faster than the settings allow, so that the leader's
other work and this connection's heartbeats come in between. Pieces fetched before an interruption
are used again, whoever leads then: replicas are equal byte for byte.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from ...storage.log.log import LogState
from ..disk.held import Held
from ..disk.stream_files import StreamFiles
from ..peers.fetcher import PIECE_BYTES, Asked, DiskJob, Fetcher, GiveUp, Pause, Steps
from ..raft.messages import Message, SnapshotData, SnapshotOffer, SnapshotRead
from ..runtime import clock
from ..runtime.runtime import Jobs, WorkerThread
from ..state.sections import BadCheckpoint, log_states
from .staging import BadSnapshot, Staging, plan

logger = logging.getLogger(__name__)

PIECES_UNDER_WAY = 8
UNSYNCED_BYTES_MAX = 1 << 20
"""The longest write of any version, which is what a process may have left unsynced."""
PACE_SLACK_S = 0.02
"""Idle time that the pace makes up for, at most."""


class Ask(NamedTuple):
    """A range of bytes to ask the leader for: of a segment or, without a stream, its checkpoint."""

    stream_id: int | None
    base_offset: int
    position: int
    length: int
    generation: int = 0


Write: TypeAlias = Callable[[int, bytes], None]
"""Writes bytes at a position."""


class Catchup:
    def __init__(
        self,
        staging: Staging,
        stream_files: StreamFiles,
        jobs: Jobs,
        send: Callable[[str, Message], object],
        on_fetched: Callable[[], None],
        bytes_per_s: int,
    ) -> None:
        """`on_fetched` is called when a snapshot is complete: the folder has to be reopened."""
        self._staging = staging
        self._stream_files = stream_files
        self._jobs = jobs
        self._on_fetched = on_fetched
        self._fetcher = Fetcher(jobs, send)
        self._offer: SnapshotOffer | None = None
        self._leader = ""
        self.bytes_per_s = bytes_per_s
        self._next_ask_at = 0.0

    @property
    def index(self) -> int | None:
        """Raft index of the snapshot being fetched; None if none is."""
        return self._offer.index if self._offer is not None and self._fetcher.is_busy else None

    def offered(self, leader: str, offer: SnapshotOffer) -> None:
        """Begin to fetch the offered snapshot, or ask again; offers come with each heartbeat."""
        known = self._offer
        same = known is not None and (known.index, known.size) == (offer.index, offer.size)
        if self._fetcher.is_busy and leader == self._leader and same:
            self._fetcher.ask_again()
            return
        logger.info("fetches a snapshot", extra={"leader": leader, "index": offer.index})
        self._leader, self._offer = leader, offer
        self._fetcher.begin(self._fetch(offer))

    def cancel(self) -> None:
        """Stop fetching: the leader's log can serve this node after all."""
        self._fetcher.give_up()
        self._jobs.run(WorkerThread.STREAMS, self._staging.discard)

    def arrived(self, leader: str, message: SnapshotData) -> None:
        """Take a piece in. If there is none, the snapshot is gone: the next offer begins anew."""
        if self._fetcher.answered(leader, message) and message.data is None:
            self._fetcher.give_up()

    def _fetch(self, offer: SnapshotOffer) -> Steps:
        staging = self._staging
        yield staging.begin
        for path in (yield staging.doubtful):
            yield partial(staging.settle, path, UNSYNCED_BYTES_MAX)
        checkpoint = _asks(None, 0, 0, offer.size)
        yield from self._receive((staging.write_checkpoint, ask) for ask in checkpoint)
        wanted, held = yield from _unless_bad(self._compare)
        pieces = plan(wanted, held)
        starts = yield lambda: [piece.start + staging.staged_bytes(piece) for piece in pieces]
        yield from self._receive(
            (partial(staging.write_piece, piece), ask)
            for piece, start in zip(pieces, starts, strict=True)
            for ask in _asks(piece.stream_id, piece.base_offset, start, piece.end, piece.generation)
        )
        yield from _unless_bad(partial(staging.commit, pieces, held))
        size = sum(piece.end - piece.start for piece in pieces)
        logger.info("fetched a snapshot", extra={"index": offer.index, "segment_bytes": size})
        self._on_fetched()

    def _receive(self, wanted: Iterable[tuple[Write, Ask]]) -> Steps:
        """Ask for all ranges, a few at a time, and have them written in order."""
        under_way: deque[tuple[Write, Ask, Asked]] = deque()
        for write, ask in wanted:
            if len(under_way) == PIECES_UNDER_WAY:
                yield from _written(*under_way.popleft())
            if self._next_ask_at > clock.now():
                yield Pause(self._next_ask_at)
            under_way.append((write, ask, self._ask_for(ask)))
        while under_way:
            yield from _written(*under_way.popleft())

    def _compare(self) -> tuple[dict[int, LogState], dict[int, Held]]:
        """Return the snapshot's logs and this node's own, now durable. Raises BadSnapshot."""
        try:
            wanted = log_states(self._staging.checkpoint_sections())
        except BadCheckpoint as error:
            raise BadSnapshot(str(error)) from error
        return wanted, self._stream_files.held(wanted)

    def _ask_for(self, ask: Ask) -> Asked:
        assert self._offer is not None
        due = max(self._next_ask_at, clock.now() - PACE_SLACK_S)
        self._next_ask_at = due + ask.length / self.bytes_per_s
        return self._fetcher.ask(self._leader, SnapshotRead, self._offer.index, *ask)


def _asks(
    stream_id: int | None, base_offset: int, start: int, end: int, generation: int = 0
) -> Iterator[Ask]:
    for position in range(start, end, PIECE_BYTES):
        length = min(PIECE_BYTES, end - position)
        yield Ask(stream_id, base_offset, position, length, generation)


def _written(write: Write, ask: Ask, asked: Asked) -> Steps:
    answer = yield asked
    if answer.data is None or len(answer.data) != ask.length:
        raise GiveUp
    yield partial(write, ask.position, answer.data)


def _unless_bad(job: DiskJob) -> Generator[DiskJob, Any, Any]:
    """Run a disk job; on BadSnapshot give up, so that the next offer begins anew."""

    def judged() -> Any:
        try:
            return job()
        except BadSnapshot as error:
            return error

    result = yield judged
    if isinstance(result, BadSnapshot):
        logger.error("a snapshot was bad", extra={"reason": str(result)})
        raise GiveUp
    return result
