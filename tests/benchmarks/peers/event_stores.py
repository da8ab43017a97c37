"""A benchmark that compares Cute Logger, UmaDB and PostgreSQL as event stores."""

from __future__ import annotations

import multiprocessing
import random
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID, uuid4

from eventsourcing.dcb.api import DCBAppendCondition, DCBEvent, DCBQuery, DCBQueryItem
from eventsourcing.dcb.persistence import DCBInfrastructureFactory
from eventsourcing.persistence import InfrastructureFactory, IntegrityError, StoredEvent
from eventsourcing.utils import Environment

from benchmarks.tools.processes import children_of, cpu_s_of
from benchmarks.tools.systems import cute_cluster
from benchmarks.tools.trial import Trial
from support.ports import free_ports
from support.postgres import postgres, programs

DATA = b"x" * 100
EVENTS_PER_AGGREGATE = 100
START_S = 60


class Tagged:
    """An event store behind `eventsourcing`'s DCB (dynamic consistency boundary) recorder.

    Each event is tagged with its aggregate's id, and appends are conditional on a log position.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        factory = DCBInfrastructureFactory.construct(Environment("tagged", variables))
        self.recorder = factory.dcb_recorder()

    def fill(self, aggregates: list[UUID], version: int) -> None:
        self.recorder.append([DCBEvent("E", DATA, [str(each)]) for each in aggregates])

    def append(self, aggregate: UUID, after: int | None) -> None:
        """Append one event; raise IntegrityError if the aggregate has any after `after`."""
        condition = DCBAppendCondition(DCBQuery([DCBQueryItem(tags=[str(aggregate)])]), after)
        self.recorder.append([DCBEvent("E", DATA, [str(aggregate)])], condition)

    def load(self, aggregate: UUID, after: int | None = None) -> tuple[int, int | None]:
        """Return the aggregate's event count after position `after`, and the new position."""
        found = self.recorder.read(DCBQuery([DCBQueryItem(tags=[str(aggregate)])]), after=after)
        return len(list(found)), found.head


class Versioned:
    """Like `Tagged`, but with `eventsourcing`'s application recorder, which checks versions."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        factory = InfrastructureFactory.construct(Environment("versioned", variables))
        self.recorder = factory.application_recorder()

    def fill(self, aggregates: list[UUID], version: int) -> None:
        self.recorder.insert_events([StoredEvent(each, version, "E", DATA) for each in aggregates])

    def append(self, aggregate: UUID, after: int | None) -> None:
        self.fill([aggregate], (after or 0) + 1)

    def load(self, aggregate: UUID, after: int | None = None) -> tuple[int, int | None]:
        found = self.recorder.select_events(aggregate, gt=after)
        return len(found), found[-1].originator_version if found else after


class Uma:
    """UmaDB's own client, with the methods of `Tagged`."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        import umadb  # only the environment of `make peers-installed` has it

        self.uma, self.client = umadb, umadb.Client(variables["URL"])

    def fill(self, aggregates: list[UUID], version: int) -> None:
        self.client.append([self.uma.Event("E", DATA, [str(each)]) for each in aggregates])

    def append(self, aggregate: UUID, after: int | None) -> None:
        condition = self.uma.AppendCondition(self._query(aggregate), after)
        try:
            self.client.append([self.uma.Event("E", DATA, [str(aggregate)])], condition)
        except self.uma.IntegrityError as error:
            raise IntegrityError from error

    def load(self, aggregate: UUID, after: int | None = None) -> tuple[int, int | None]:
        response = self.client.read(self._query(aggregate), start=(after or 0) + 1)
        found, head = response.collect_with_head()
        return len(found), head

    def _query(self, aggregate: UUID) -> Any:
        return self.uma.Query([self.uma.QueryItem([], [str(aggregate)])])


class Access(NamedTuple):
    """Connection details of a store, which can be passed to other processes."""

    kind: type[Tagged | Versioned | Uma]
    variables: tuple[tuple[str, str], ...]


class Store(NamedTuple):
    access: Access
    pids: Callable[[], list[int]]
    """A function that returns the server's processes."""


async def event_stores(
    trial: Trial, writers: int = 8, seconds: float = 5.0, rounds: int = 3, aggregates: int = 200
) -> None:
    """Compare event stores on conditional 100-byte appends, and on loading one aggregate.

    Cute Logger has three nodes, the others one; all fsync. *Own*: each append starts a new
    aggregate, so none conflicts. *Shared*: all append to one aggregate, and read its new events
    before each attempt. *Plain*: no condition. *Load*: one reader loads 100 events that are
    interleaved with those of other aggregates. CPU times are per successful append, summed over all
    nodes.
    """
    spawn = multiprocessing.get_context("spawn")
    async with cute_cluster(trial.folder) as cluster:
        with (
            _others(trial.folder) as others,
            ProcessPoolExecutor(writers, spawn, _join, [spawn.Barrier(writers)]) as pool,
        ):
            ours = _pairs("cute_logger.client.eventsourcing", CUTE_SERVER=",".join(cluster.servers))
            stores = {
                "Cute Logger, DCB": Store(Access(Tagged, ours), lambda: cluster.pids),
                "Cute Logger, versions": Store(Access(Versioned, ours), lambda: cluster.pids),
                **others,
            }
            _take_turns(trial, stores, pool, writers, seconds, rounds, aggregates)


def _take_turns(
    trial: Trial,
    stores: Mapping[str, Store],
    pool: ProcessPoolExecutor,
    writers: int,
    seconds: float,
    rounds: int,
    aggregates: int,
) -> None:
    ids = [uuid4() for _ in range(aggregates)]
    for store in stores.values():
        for version in range(1, EVENTS_PER_AGGREGATE + 1):
            _opened(store.access).fill(ids, version)
    for _ in range(rounds):
        for name, store in stores.items():
            trial.note(f"{name}: load", _loads(trial, store, ids, seconds))
            for mode in ("own", "shared", "plain"):
                if mode != "plain" or store.access.kind is not Versioned:
                    figures = _appends(trial, store, mode, pool, writers, seconds)
                    trial.note(f"{name}: {mode}", figures)
    trial.compare("Cute Logger, DCB: own", "Cute Logger, DCB: plain")


def _loads(trial: Trial, store: Store, ids: list[UUID], seconds: float) -> dict[str, float]:
    opened, taken, counts = _opened(store.access), [], set()
    server_s, own_s, end = cpu_s_of(store.pids()), time.process_time(), time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        counts.add(opened.load(random.choice(ids))[0])
        taken.append(time.monotonic() - began)
    trial.expect(counts == {EVENTS_PER_AGGREGATE}, f"loads found {counts} events")
    return {
        "p50 ms": statistics.median(taken) * 1000,
        "server's CPU ms": (cpu_s_of(store.pids()) - server_s) / len(taken) * 1000,
        "reader's": (time.process_time() - own_s) / len(taken) * 1000,
    }


def _appends(
    trial: Trial, store: Store, mode: str, pool: ProcessPoolExecutor, writers: int, seconds: float
) -> dict[str, float]:
    def run(aggregate: UUID, duration_s: float) -> tuple[float, ...]:
        jobs = [
            pool.submit(_write, store.access, mode, aggregate, duration_s) for _ in range(writers)
        ]
        return tuple(map(sum, zip(*(job.result() for job in jobs), strict=True)))

    run(uuid4(), 0.1)  # connections are opened
    server_s = cpu_s_of(store.pids())
    done, conflicts, writers_s, taken_s = run(shared := uuid4(), seconds)
    server_s = cpu_s_of(store.pids()) - server_s
    figures = {
        "appends/s": done / taken_s * writers,
        "server's CPU ms": server_s / done * 1000,
        "writers'": writers_s / done * 1000,
    }
    if mode != "shared":
        trial.expect(not conflicts, f"{conflicts} appends were refused without a reason")
        return figures
    found, _ = _opened(store.access).load(shared)
    trial.expect(found == done, f"{done} appends succeeded, and {found} are stored")
    return figures | {"conflicts/s": conflicts / taken_s * writers}


_together: Any = None
"""A barrier for the writer processes, so that they start together and each takes one pool task."""


def _join(barrier: Any) -> None:
    global _together
    _together = barrier


def _write(access: Access, mode: str, shared: UUID, seconds: float) -> tuple[float, ...]:
    """Append for `seconds`; return successes, conflicts, CPU time and wall time."""
    store, after, attempts, done = _opened(access), None, 0, 0
    _together.wait(START_S)
    began, began_s = time.monotonic(), time.process_time()
    while time.monotonic() < began + seconds:
        attempts += 1
        with suppress(IntegrityError):
            if mode == "plain":
                store.fill([uuid4()], 1)
            elif mode == "own":
                store.append(uuid4(), None)
            else:
                _, after = store.load(shared, after)
                store.append(shared, after)
            done += 1
    return done, attempts - done, time.process_time() - began_s, time.monotonic() - began


@cache
def _opened(access: Access) -> Tagged | Versioned | Uma:
    # PostgreSQL's recorders fail if several processes define their functions at once.
    creates = "no" if multiprocessing.parent_process() else "yes"
    return access.kind({**dict(access.variables), "CREATE_TABLE": creates})


def _pairs(module: str, **variables: str) -> tuple[tuple[str, str], ...]:
    return (("PERSISTENCE_MODULE", module), *variables.items())


@contextmanager
def _others(folder: Path) -> Iterator[dict[str, Store]]:
    """Run UmaDB and PostgreSQL, and yield their stores by name."""
    binaries = programs()
    if binaries is None:
        sys.exit("there is no PostgreSQL server: apt-get install postgresql")
    (port,) = free_ports(1)
    command = [Path(sys.executable).with_name("umadb"), "--listen", f"127.0.0.1:{port}"]
    with ExitStack() as stack:
        place = stack.enter_context(postgres(binaries, fsyncs=True))["PGHOST"]
        uma = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL))
        stack.callback(uma.kill)
        _wait_for(port)
        postmaster = int(Path(place, "postmaster.pid").read_text().split()[0])

        def backends() -> list[int]:
            return [postmaster, *children_of(postmaster, "postgres")]

        login = {f"POSTGRES_{name}": "postgres" for name in ("DBNAME", "USER", "PASSWORD")}
        login |= {"POSTGRES_HOST": place, "POSTGRES_POOL_SIZE": "1", "POSTGRES_MAX_OVERFLOW": "0"}
        yield {
            "UmaDB": Store(Access(Uma, (("URL", f"http://127.0.0.1:{port}"),)), lambda: [uma.pid]),
            "PostgreSQL, DCB": Store(
                Access(Tagged, _pairs("eventsourcing.dcb.postgres_tt", **login)), backends
            ),
            "PostgreSQL, versions": Store(
                Access(Versioned, _pairs("eventsourcing.postgres", **login)), backends
            ),
        }


def _wait_for(port: int) -> None:
    deadline = time.monotonic() + START_S
    while True:
        with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
            return
        assert time.monotonic() < deadline, "UmaDB did not start"
        time.sleep(0.05)
