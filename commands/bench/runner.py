"""Start a case's workers together, and aggregate their counts."""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from .case import Assignment, Case, build_assignments, prefill_assignment
from .results import Outcome, WorkerResult, aggregate_counts
from .target import Target

WORKER = (sys.executable, "-P", "-m", "cute_logger.commands.bench.worker")
READY_S = 60.0
LEAD_S = 0.05
"""Delay between sending the start time to the workers and that time, so that all of them receive it
beforehand.
"""
END_S = 120.0
"""Time that a worker may need to finish after the case's end."""
FILL_S = 600.0
RESPONSE_BYTES_MAX = 1 << 20


class WorkerFailed(Exception):
    """A worker exited without a result; its error output is on stderr."""


async def measure(
    case: Case,
    servers: Sequence[str],
    admin: Target,
    *,
    worker: Sequence[str] = WORKER,
    begins: Callable[[], None] = lambda: None,
) -> Outcome:
    """Run one benchmark case and return its results.

    The case's streams are created through `admin`, and deleted afterwards even on failure. `begins`
    is called when all workers are ready, just before they start. Raises WorkerFailed, TimeoutError.
    """
    async with _temporary_streams(case, admin) as streams:
        fill = prefill_assignment(case, servers, streams)
        if fill is not None:
            share = (await _run_workers([fill], worker, FILL_S))[0]
            if share.errors:
                raise WorkerFailed(f"could not append the records to read: {share.error}")
        assignments = build_assignments(case, servers, streams)
        shares = await _run_workers(
            assignments, worker, case.warm_up_s + case.seconds + END_S, begins
        )
        return aggregate_counts(
            case,
            [
                (assignment.role, share)
                for assignment, share in zip(assignments, shares, strict=True)
            ],
        )


@asynccontextmanager
async def _temporary_streams(case: Case, admin: Target) -> AsyncIterator[list[str]]:
    run = secrets.token_hex(4)
    created: list[str] = []
    try:
        for i in range(case.streams):
            created.append(f"bench-{run}-{i}")
            await admin.create(created[-1])
        yield created
    finally:
        for stream in created:
            await admin.remove(stream)


async def _run_workers(
    assignments: Sequence[Assignment],
    command: Sequence[str],
    timeout_s: float,
    begins: Callable[[], None] = lambda: None,
) -> list[WorkerResult]:
    """Run each assignment in a process of its own. Raises WorkerFailed, TimeoutError."""
    workers = [await _start_worker(command) for _ in assignments]
    try:
        async with asyncio.timeout(READY_S):
            for worker, assignment in zip(workers, assignments, strict=True):
                await _send_line(worker, json.dumps(assignment.to_dict()))
            for worker in workers:
                await _read_line(worker)
        begins()
        start = time.monotonic() + LEAD_S
        for worker in workers:
            await _send_line(worker, repr(start))
        async with asyncio.timeout(timeout_s):
            shares = [
                WorkerResult.from_dict(json.loads(await _read_line(worker))) for worker in workers
            ]
            await asyncio.gather(*(worker.wait() for worker in workers))
            return shares
    finally:
        for worker in workers:
            if worker.returncode is None:
                worker.kill()
        await asyncio.gather(*(worker.wait() for worker in workers))


async def _start_worker(command: Sequence[str]) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=RESPONSE_BYTES_MAX,
        start_new_session=True,  # an interrupt is for the parent, which still has to clean up
    )


async def _send_line(worker: asyncio.subprocess.Process, line: str) -> None:
    assert worker.stdin is not None
    worker.stdin.write(line.encode() + b"\n")
    try:
        await worker.stdin.drain()
    except BrokenPipeError, ConnectionResetError:
        raise WorkerFailed("a worker exited before it received its assignment") from None


async def _read_line(worker: asyncio.subprocess.Process) -> str:
    assert worker.stdout is not None
    line = await worker.stdout.readline()
    if not line:
        raise WorkerFailed(f"a worker exited with code {await worker.wait()}")
    return line.decode()
