"""The cost of one small call in a Python program: this client beside nats-py."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, NamedTuple, TypeAlias
from unittest.mock import patch

from benchmarks.figures import OURS, check_idle, is_selected, publish_table, shown
from benchmarks.loads.paths import HOST, PATIENT
from benchmarks.tools import report
from benchmarks.tools.processes import cpu_s_of
from benchmarks.tools.raw_requests import nats_ports, start_nats
from benchmarks.tools.trial import Trial
from cute_logger.client import AsyncClient, Client
from cute_logger.client.transport import endpoints
from cute_logger.testing.cluster import ProcessCluster

PEER = "NATS"
KEYS = 100
EVENTS = 20
"""Number of records of each key."""
VALUES = [os.urandom(200) for _ in range(KEYS * EVENTS)]
COLUMNS = "calls/s", "client µs", "nodes µs"
ROWS = {
    "read one record": ("read", 1),
    "read, 32 tasks": ("read", 32),
    "read, blocking": ("blocking read", 1),
    "get by key": ("get", 1),
    "get, 32 tasks": ("get", 32),
    "get, blocking": ("blocking get", 1),
    "get at a follower": ("follower get", 1),
    "get at a follower, 32 tasks": ("follower get", 32),
    "linearizable get, 32 tasks": ("default get", 32),
    "linearizable get at a follower, 32 tasks": ("default follower get", 32),
    "load 20 events, blocking and linearizable": ("blocking load", 1),
    "append one record": ("append", 1),
    "append, 32 tasks": ("append", 32),
    "append, 256 tasks": ("append", 256),
    "append, blocking": ("blocking append", 1),
}
"""Each row's call, and the number of tasks that repeat it."""

Call: TypeAlias = Callable[[int], Awaitable[object]]
"""A call that concerns the record with this number, and checks what it reads."""


class Subject(NamedTuple):
    pids: Sequence[int]
    calls: dict[str, Call]


async def calls(
    trial: Trial, rounds: int = 5, seconds: float = 1.0, only: str = "", write: int = 1
) -> None:
    """Measure single calls of the Python client, beside nats-py: their rate and CPU time.

    With `--write 1`, RESULTS.md is updated; that needs an idle machine. `only` selects rows by
    substrings, separated by commas, and leaves the page as it is.
    """
    rows = [row for row in ROWS if is_selected(only, row)]
    if not rows:
        raise SystemExit(f"no row matches {only!r}")
    if write := write and not only:
        check_idle()
    bytearray(8 << 20)  # until a large block is freed, glibc maps memory for each read of nats-py
    async with AsyncExitStack() as stack:
        stack.enter_context(patch.object(endpoints, "FAR_S", 60))  # clients stay at their nodes
        subjects = {OURS: await _prepare_ours(trial, stack)}
        if nats := await start_nats(trial, stack):
            subjects[PEER] = await _prepare_nats(*nats, stack)
        for row in rounds * rows:
            kind, tasks = ROWS[row]
            for name, subject in random.sample([*subjects.items()], len(subjects)):
                if call := subject.calls.get(kind):
                    await _measure(call, tasks, seconds / 4, subject.pids)
                    trial.note(f"{row}: {name}", await _measure(call, tasks, seconds, subject.pids))
    trial.expect(bool(nats) or not write, "the page needs NATS")
    if write and nats:
        publish(trial.rounds)


def publish(rounds: dict[str, dict[str, list[float]]]) -> None:
    def cell(row: str, column: str) -> str:
        return shown(rounds[row][column]) if row in rounds else ""

    columns = [(name, column) for column in COLUMNS for name in (OURS, PEER)]
    rows = [[row, *(cell(f"{row}: {name}", column) for name, column in columns)] for row in ROWS]
    publish_table("calls", report.table(["", *map(", ".join, columns)], rows))


async def _measure(call: Call, tasks: int, seconds: float, pids: Sequence[int]) -> dict[str, float]:
    async def repeat() -> int:
        count = 0
        while not count or time.monotonic() < began + seconds:
            await call(random.randrange(len(VALUES)))
            count += 1
        return count

    nodes_s = cpu_s_of(pids)
    client_s = time.process_time()
    began = time.monotonic()
    count = sum(await asyncio.gather(*(repeat() for _ in range(tasks))))
    return {
        "calls/s": count / (time.monotonic() - began),
        "client µs": 1e6 * (time.process_time() - client_s) / count,
        "nodes µs": 1e6 * (cpu_s_of(pids) - nodes_s) / count,
    }


def _key(number: int) -> str:
    return f"key-{number % KEYS}"


def _values_of_key(number: int) -> list[bytes]:
    return VALUES[number % KEYS :: KEYS]


async def _fill(append: Callable[[int], Awaitable[Any]]) -> list[Any]:
    """Append each record by itself, in order for each key; return the receipts."""
    receipts = []
    for first in range(0, len(VALUES), KEYS):
        receipts += await asyncio.gather(*map(append, range(first, first + KEYS)))
    return receipts


async def _prepare_ours(trial: Trial, stack: AsyncExitStack) -> Subject:
    cluster = await stack.enter_async_context(
        ProcessCluster.running(trial.folder / "ours", *PATIENT)
    )
    leader = cluster.http[await cluster.leader()]
    follower = next(port for port in cluster.http.values() if port != leader)
    log = await stack.enter_async_context(AsyncClient(f"{HOST}:{leader}"))
    at_follower = await stack.enter_async_context(AsyncClient(f"{HOST}:{follower}"))
    blocking = stack.enter_context(Client(f"{HOST}:{leader}"))
    for stream in "stored", "orders":
        await log.create_stream(stream)
    await log.create_index("stored", "by-key", on="key")
    receipts = await _fill(lambda number: log.produce("stored", VALUES[number], key=_key(number)))
    await at_follower.read("stored", limit=1, after=log.session_token)

    async def read(number: int) -> None:
        [record] = await log.read(
            "stored", receipts[number].first_offset, limit=1, consistency="local"
        )
        assert record.value == VALUES[number]

    async def blocking_read(number: int) -> None:
        [record] = blocking.read(
            "stored", receipts[number].first_offset, limit=1, consistency="local"
        )
        assert record.value == VALUES[number]

    async def get(client: AsyncClient, number: int, consistency: str | None = "local") -> None:
        record = await client.get("stored", _key(number), consistency=consistency)
        assert record.value == _values_of_key(number)[-1]

    async def blocking_get(number: int) -> None:
        record = blocking.get("stored", _key(number), consistency="local")
        assert record.value == _values_of_key(number)[-1]

    async def blocking_load(number: int) -> None:
        page = blocking.search_page("stored", "by-key", eq=_key(number), consistency="linearizable")
        assert [record.value for record in page.records] == _values_of_key(number)

    async def blocking_append(number: int) -> None:
        blocking.produce("orders", VALUES[number])

    by_kind = {
        "read": read,
        "blocking read": blocking_read,
        "get": partial(get, log),
        "blocking get": blocking_get,
        "follower get": partial(get, at_follower),
        "default get": partial(get, log, consistency=None),
        "default follower get": partial(get, at_follower, consistency=None),
        "blocking load": blocking_load,
        "append": lambda number: log.produce("orders", VALUES[number]),
        "blocking append": blocking_append,
    }
    return Subject([process.pid for process in cluster.processes.values()], by_kind)


async def _prepare_nats(system: Any, admin: Any, stack: AsyncExitStack) -> Subject:
    import nats

    async def connect(stream: str, rank: int) -> Any:
        """Connect to the stream's leader if `rank` is 0, and otherwise to a follower."""
        ports = await nats_ports(system, admin, stream)
        connection = await nats.connect(f"nats://{HOST}:{ports[rank]}")
        stack.push_async_callback(connection.close)
        return connection.jetstream(timeout=30)

    context = await admin.stream_context()
    await context.add_stream(
        name="stored", subjects=["stored.*"], num_replicas=3, allow_direct=True
    )
    log = await connect("stored", 0)
    at_follower = await connect("stored", 1)
    writer = await connect("orders", 0)
    receipts = await _fill(lambda number: log.publish(f"stored.{_key(number)}", VALUES[number]))
    await asyncio.sleep(2)  # any replica may serve a direct get, also one that lags

    async def read(number: int) -> None:
        message = await log.get_msg("stored", receipts[number].seq, direct=True)
        assert message.data == VALUES[number]

    async def get(client: Any, number: int) -> None:
        message = await client.get_last_msg("stored", f"stored.{_key(number)}", direct=True)
        assert message.data == _values_of_key(number)[-1]

    by_kind = {
        "read": read,
        "get": partial(get, log),
        "follower get": partial(get, at_follower),
        "append": lambda number: writer.publish("orders", VALUES[number]),
    }
    return Subject(system.pids, by_kind)
