"""Workers that share a stream's jobs: they finish, fail, return, overrun or abandon them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from cute_logger.replication.errors import ReplicationError
from cute_logger.replication.model.types import (
    DoneJobs,
    LeasedJobs,
    Receipt,
    ReturnedJobs,
    TakenJobs,
    WorkerRequest,
)
from cute_logger.replication.state.commands import Command, Transact, WorkJobs
from cute_logger.storage.batches.record import Record, encode_records

from ..checks.job_model import GROUP, STREAM
from ..cluster import Cluster
from ..world.node import SimNode
from .callers import TIMEOUT_S, Caller, build_untracked_append, is_decided

CONFIG: dict[str, int | str | bool] = {"segment.bytes": 2 << 10}
KEYS = (None, None, b"p", b"q")
TTLS_MS = (50, 300, 2_000)
THINK_S = 0.15


class Worker(Caller):
    """A client that appends jobs to the stream and also processes them as a worker."""

    def __init__(self, world: Cluster, rng: Random, number: int) -> None:
        super().__init__(world, rng)
        self._member = f"w{number}"
        self._count = 0

    def begin(self) -> None:
        self.create(STREAM, CONFIG, self._next_step)

    def _next_step(self) -> None:
        if not self.world.is_healing:
            step = self._append if self.rng.random() < 0.4 else self._take_jobs
            self.call_later(self.rng.expovariate(1 / THINK_S), step)

    def _append(self) -> None:
        self._count += 1
        records = [
            Record(b"%d" % self._count, self.rng.choice(KEYS))
            for _ in range(self.rng.choice((1, 3, 8)))
        ]
        self._retry_until_acked(
            partial(self._append_command, records, f"{self._member} {self._count}"),
            lambda outcome: None,
        )

    def _append_command(self, records: list[Record], key: str, node: SimNode) -> Command:
        return build_untracked_append(
            STREAM, encode_records(records), 10, node, count=len(records), key=key
        )

    def _take_jobs(self) -> None:
        command = self._work_command(
            take=self.rng.choice((1, 2, 10)),
            ttl_ms=self.rng.choice(TTLS_MS),
            is_ahead=self.rng.random() < 0.5,
        )
        self.call(lambda node: command, partial(self._on_taken, command.ttl_ms))

    def _work_command(self, **parts: Any) -> WorkJobs:
        given: dict[str, Any] = {"done": [], "kept": [], "returned": [], "take": 0, "ttl_ms": 1}
        return WorkJobs(GROUP, STREAM, self._member, **(given | parts), timestamp=0)

    def _on_taken(self, ttl_ms: int, taken: Any) -> None:
        if not isinstance(taken, TakenJobs) or taken.lease is None:
            self._next_step()
            return
        self.world.checks.record_committed(taken.index, taken.term)
        offsets = [offset for offset, _ in taken.jobs]
        leased = LeasedJobs(taken.lease, offsets)
        pauses_s = (0.0, 0.5 * ttl_ms / 1000, 1.5 * ttl_ms / 1000)
        (pause_s,) = self.rng.choices(pauses_s, (4, 2, 1))
        ends = (
            self._finish,
            self._extend_lease,
            self._give_back,
            self._transact,
            self._abandon_jobs,
        )
        (end,) = self.rng.choices(ends, (8, 2, 2, 1, 1))
        self.call_later(pause_s, partial(end, leased))

    def _finish(self, leased: LeasedJobs) -> None:
        self._retry_until_acked(
            partial(_constant_command, self._work_command(done=[leased])),
            partial(self._check_done, leased),
        )

    def _check_done(self, leased: LeasedJobs, outcome: Any) -> None:
        """Check that the jobs whose completion was acknowledged are done in the model."""
        missing = {*leased.offsets} - {*outcome.lost} - self.world.checks.groups.jobs.done
        if missing:
            text = f"{self._member}: {sorted(missing)}, {outcome}"
            self.world.checks.violate("acknowledged but lost", text)

    def _extend_lease(self, leased: LeasedJobs) -> None:
        """Extend the lease, report some of its jobs as started, and finish those shortly after."""
        some = [offset for offset in leased.offsets if self.rng.random() < 0.7]
        begun = [LeasedJobs(leased.lease, some)]
        command = self._work_command(kept=[leased], begun=begun, ttl_ms=self.rng.choice(TTLS_MS))
        finish = partial(self._finish, LeasedJobs(leased.lease, some))
        self.call(partial(_constant_command, command), lambda outcome: self.call_later(0.1, finish))

    def _give_back(self, leased: LeasedJobs) -> None:
        delay_ms, is_tried = self.rng.choice((0, 0, 200)), self.rng.random() < 0.5
        returned = ReturnedJobs(leased.lease, leased.offsets, delay_ms, is_tried)
        self._retry_until_acked(
            partial(_constant_command, self._work_command(returned=[returned])),
            lambda outcome: None,
        )

    def _transact(self, leased: LeasedJobs) -> None:
        done = [DoneJobs(GROUP, STREAM, leased.lease, leased.offsets)]
        self.call(
            lambda node: Transact([], [], None, b"", node.wall_ms(), done),
            lambda outcome: self._next_step(),
        )

    def _abandon_jobs(self, leased: LeasedJobs) -> None:
        self._next_step()

    def _retry_until_acked(
        self, make: Callable[[SimNode], Command], then: Callable[[Any], None]
    ) -> None:
        """Retry a command until it is acknowledged, then pass its result to `then`."""

        def on_outcome(outcome: Any) -> None:
            if isinstance(outcome, (TakenJobs, Receipt)):
                self.world.checks.record_committed(outcome.index, outcome.term)
                then(outcome)
                self._next_step()
            elif is_decided(outcome):
                self.world.checks.violate("refused for no reason", f"{self._member}: {outcome!r}")
            elif not self.world.is_healing:
                self.call_later(
                    self.rng.uniform(0.01, 0.1), partial(self._retry_until_acked, make, then)
                )

        self.call(make, on_outcome)

    def _submit(
        self, node: SimNode, make: Callable[[SimNode], Command], callback: Callable[[Any], None]
    ) -> None:
        command = make(node)
        if isinstance(command, WorkJobs):
            node.run(self._call_jobs(node, command, callback))
        else:
            node.submit(command, callback)

    async def _call_jobs(
        self, node: SimNode, command: WorkJobs, callback: Callable[[Any], None]
    ) -> None:
        """Call the node's `Jobs`, which reads and offers the records as in a real node."""
        assert node.process is not None
        work = WorkerRequest(
            GROUP,
            STREAM,
            command.member,
            command.take,
            command.ttl_ms,
            command.done,
            command.kept,
            command.returned,
            command.begun,
            command.is_ahead,
        )
        wait_s = self.rng.choice((0.0, 0.0, 0.6)) if command.take else 0.0
        node.process.jobs.take_removal_reports(GROUP, STREAM)  # otherwise no request would wait
        try:
            callback(
                await node.process.jobs.report_and_take(work, wait_s=wait_s, timeout_s=TIMEOUT_S)
            )
        except ReplicationError as error:
            callback(error)


def _constant_command(command: WorkJobs, node: SimNode) -> Command:
    return command
