"""Compares this client with the previous release's on slow transfers, and those that a proxy loses.

Each cell has a namespace, a route and a stream of its own, and the client's real time limits.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from urllib.parse import urlsplit

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.netns import Network
from support.nginx import documented, nginx
from support.ports import free_ports
from support.processes import PATIENT
from support.releases import BY_VERSION
from support.waiting import DEADLINE_S

from .relays import Relay, tunnel
from .sites import HUB
from .table_call import OTHER_STREAM, values_of
from .table_rows import Result, Row, why_row_fails

THIS = "this"
LOOPBACK = "127.0.0.1"
ROUND_TRIP_S = 0.08
CELLS_AT_ONCE = 24
SIZE_STEP = 200
"""Difference between the sizes of two cells, since a node identifies an upload by its size."""
PROGRAM = Path(__file__).with_name("table_call.py")


@dataclass(frozen=True)
class Cell:
    number: int
    row: Row
    client: str
    """`THIS`, or a release's version."""

    @property
    def name(self) -> str:
        """The name of its link, its stream and its folder."""
        return f"cell{self.number}"

    @property
    def size(self) -> int:
        return self.row.size + SIZE_STEP * self.number


@asynccontextmanager
async def hidden_cluster(folder: Path, count: int) -> AsyncIterator[ProcessCluster]:
    """Yield nodes on the hub's loopback, which clients behind a link reach only through a proxy."""
    await asyncio.to_thread(folder.mkdir)
    site = Site(LOOPBACK, folder, ("setpriv", "--pdeathsig", "KILL"))
    sites = {f"n{number}": site for number in range(1, count + 1)}
    cluster = ProcessCluster(folder, count, PATIENT, sites, ports=free_ports(2 * count))
    try:
        cluster.start()
        await cluster.leader()
        async with AsyncClient(cluster.urls, timeout=DEADLINE_S) as log:
            await log.create_stream(OTHER_STREAM)
        yield cluster
    finally:
        cluster.stop()


@dataclass
class Table:
    network: Network
    folder: Path
    clusters: dict[int, ProcessCluster]
    """The clusters by their number of nodes."""
    prefixes: dict[str, tuple[str, ...]]
    """The command prefix that selects each client."""
    link_threads: ThreadPoolExecutor
    """Threads that outlive all cells: a link's program ends with the thread that started it."""
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CELLS_AT_ONCE))
    starts: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(2))

    async def check_row(self, own: Cell, *others: Cell) -> bool:
        """Run a row's cells, print its line of the report, and return whether it passed."""
        result, *releases = await asyncio.gather(*map(self._run, [own, *others]))
        why = why_row_fails(own.row, result, releases)
        note = "may fail" if own.row.may_fail else ""
        print_line(
            own.row.name, [*map(str, [result, *releases])], f"FAILED: {why}" if why else note
        )
        return why is None

    async def _run(self, cell: Cell) -> Result:
        urls = self.clusters[cell.row.nodes].urls
        async with self.turns, AsyncExitStack() as stack:
            async with self.starts:
                log = await stack.enter_async_context(AsyncClient(urls, timeout=DEADLINE_S))
                await log.create_stream(cell.name)
                if cell.row.call == "read":
                    await log.produce(cell.name, values_of(cell.size))
                relay, url = await self._open_route(cell, stack)
                program = await stack.enter_async_context(self._waiting_program(cell, url))
                if cell.row.mbit is not None:
                    await asyncio.get_running_loop().run_in_executor(
                        self.link_threads, self._slow_down, cell.name, cell.row.mbit, relay
                    )
            relay.losses = [*cell.row.losses]
            async with asyncio.timeout(cell.row.timeout_s + DEADLINE_S):
                output, _ = await program.communicate(b"\n")
            assert program.returncode == 0, f"{cell}: the program failed"
            outcome, seconds = output.decode().split()
            fault = await _find_fault(cell, log, relay, has_succeeded=outcome == "ok")
            traffic = None
            if cell.row.mbit is not None:
                traffic = sum(self.network.bytes_carried(cell.name)) / cell.size
            return Result(outcome, float(seconds), fault, traffic)

    async def _open_route(self, cell: Cell, stack: AsyncExitStack) -> tuple[Relay, str]:
        """Start the cell's proxies; return its relay, and the URL for its client."""
        row = cell.row
        folder = self.folder / cell.name
        folder.mkdir()
        ports = [*self.clusters[row.nodes].http.values()]
        relay = Relay([(LOOPBACK, port) for port in ports], "0.0.0.0")
        await stack.enter_async_context(relay)
        port = relay.port
        path = ""
        if row.has_nginx:
            settings = documented().replace(f"listen {LOOPBACK}", "listen 0.0.0.0")
            running = nginx(folder, f"error_log error.log; {settings}", [relay.url])
            address = urlsplit(await asyncio.to_thread(stack.enter_context, running))
            assert address.port is not None
            port = address.port
            path = address.path
        if not row.has_tunnel:
            return relay, f"http://{HUB}:{port}{path}"
        near_port = ports[0] if row.is_framed else port
        await stack.enter_async_context(tunnel(self.network, cell.name, near_port, (HUB, port)))
        return relay, f"http://{LOOPBACK}:{near_port}{path}"

    @asynccontextmanager
    async def _waiting_program(
        self, cell: Cell, url: str
    ) -> AsyncIterator[asyncio.subprocess.Process]:
        """Yield the cell's program once it is ready for its call, and kill it afterwards."""
        program = await asyncio.create_subprocess_exec(
            *self.network.prefix(cell.name),
            *self.prefixes[cell.client],
            *(sys.executable, "-P", PROGRAM, cell.row.call, cell.name),
            *(str(cell.size), str(cell.row.timeout_s)),
            cwd=self.folder / cell.name,
            env=os.environ | {"CUTE_SERVER": url},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            assert program.stdout is not None
            version = (await program.stdout.readline()).decode().strip()
            assert version, f"{cell}: the program did not start"
            assert cell.client in (THIS, version), f"expected {cell.client}, got {version}"
            yield program
        finally:
            if program.returncode is None:
                program.kill()
            await program.wait()

    def _slow_down(self, link: str, mbit: float, relay: Relay) -> None:
        """Limit a link, and wait until it carries packets again."""
        self.network.slow_down(link, mbit, ROUND_TRIP_S)
        with self.network.entered(link):
            socket.create_connection((HUB, relay.port), DEADLINE_S).close()


async def _find_fault(
    cell: Cell, log: AsyncClient, relay: Relay, *, has_succeeded: bool
) -> str | None:
    """Return what is wrong with the stored records, or shows that the row was not tried."""
    records = log.read_iter(cell.name, consistency="linearizable")
    stored = [record.value async for record in records]
    values = values_of(cell.size)
    if stored != values and (stored or has_succeeded):
        return f"expected the {len(values)} records once, got {len(stored)}"
    if relay.losses and has_succeeded:
        return f"{len(relay.losses)} losses did not happen"
    if cell.row.is_framed and relay.has_seen_http_append:
        return "expected frames, got HTTP"
    return None


def print_line(name: str, cells: Sequence[str], note: str = "") -> None:
    print(f"{name:48}", *(f"{cell:26}" for cell in cells), note, flush=True)


async def run_table(rows: Sequence[Row], versions: Sequence[str], folder: Path) -> bool:
    """Run each row with this client and those of `versions`; return whether all rows passed."""
    prefixes = {THIS: (), **{version: command_of(BY_VERSION[version]) for version in versions}}
    cells = [Cell(number, *pair) for number, pair in enumerate(product(rows, prefixes))]
    await asyncio.to_thread(folder.mkdir)
    with closing(Network(cell.name for cell in cells)) as network, network.entered():
        async with AsyncExitStack() as stack:
            clusters = {
                count: await stack.enter_async_context(hidden_cluster(folder / f"{count}", count))
                for count in {row.nodes for row in rows}
            }
            link_threads = stack.enter_context(ThreadPoolExecutor())
            table = Table(network, folder, {**clusters}, prefixes, link_threads)
            print_line("row", [*prefixes])
            checks = [table.check_row(*(cell for cell in cells if cell.row is row)) for row in rows]
            results = await asyncio.gather(*checks)
    print(f"{sum(results)} of {len(results)} rows passed", flush=True)
    return all(results)
