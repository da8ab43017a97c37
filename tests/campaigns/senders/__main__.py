"""Run the recipes of docs/logs.md with their real programs, and count lost and doubled lines.

    python -m campaigns.senders [--only REGEX] [--backlog 200000] [--outage-s 40]

All senders share three nodes with TLS, and each has its least token. Exits with 1 if a sender
loses or doubles lines where the manual says that it does not, if a line has a wrong level or time,
or if a program is not installed.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Final, NamedTuple

from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster

from . import programs
from .programs import WRITTEN_S, NotInstalled, Sender, Setup

ROOT: Final = "the-root-token"
PHASES: Final = ("backlog", "failover", "outage", "stop", "kill")
"""In the last two, the sender gets SIGTERM or SIGKILL during an outage, and is started again."""
_STALL_S: Final = 120.0
"""Time without a new line after which the missing ones count as lost."""
_QUIET_S: Final = 10.0
_PATIENCE_S: Final = 300.0
"""Time for nodes to start and elect a leader on a busy machine."""
_MARK: Final = re.compile(r"<([\w-]+) (\w+) (\d+)>")
_ERROR_EVERY: Final = 50


class Promise(NamedTuple):
    """A sender's row in the manual's table."""

    create: Callable[[Setup], Sender]
    loses: tuple[str, ...] = ()
    """Phases in which lines may be lost."""
    is_ship: bool = False
    """True for `cute ship`, which doubles no line, and also writes its positions."""


SENDERS: Final = {
    "collector": Promise(programs.collector),
    "syslog-ng-file": Promise(programs.syslog_ng_file),
    "syslog-ng-network": Promise(programs.syslog_ng_network, ("stop", "kill")),
    "python-sdk": Promise(programs.python_sdk, ("backlog", "outage", "stop", "kill")),
    "node-sdk": Promise(programs.node_sdk, ("backlog", "outage", "stop", "kill")),
    "rsyslog": Promise(programs.rsyslog, is_ship=True),
    "ship-file": Promise(programs.ship_file, is_ship=True),
    "ship-journal": Promise(programs.ship_journal, is_ship=True),
}


class Campaign:
    """The senders of one cluster, and the counts of their lines by sender and phase."""

    def __init__(self, cluster: ProcessCluster, log: AsyncClient, senders: dict[str, Sender]):
        self._cluster, self._log, self._senders = cluster, log, senders
        self._written: Counter[tuple[str, str]] = Counter()
        self._stored: dict[tuple[str, str], Counter[int]] = defaultdict(Counter)
        self._misread: Counter[str] = Counter()
        self._offset = 0
        self._has_killed_their_node = False

    async def run(self, backlog: int, outage_s: float, followed: str) -> None:
        """Run the phases. The senders that know one URL use the node `followed`."""
        cluster = self._cluster
        await self._write("backlog", backlog)
        await self._settle("backlog")
        async with self._writing("failover"):
            await asyncio.sleep(3)
            leader = await cluster.leader(_PATIENCE_S)
            print(f"killing the leader {leader}; the recipes name {followed}", flush=True)
            self._has_killed_their_node = leader == followed
            cluster.kill(leader)
            await cluster.leader(_PATIENCE_S)
            cluster.start(leader)
            await cluster.leader(_PATIENCE_S)
        await self._settle("failover")
        async with self._writing("outage"):
            await asyncio.sleep(3)
            async with self._outage():
                await asyncio.sleep(outage_s)
        await self._settle("outage")
        for phase in ("stop", "kill"):
            async with self._outage():
                await self._write(phase, 3000)
                await asyncio.sleep(_QUIET_S)
                await self._each(lambda _, sender, phase=phase: _restart(sender, phase == "kill"))
            await self._settle(phase)

    def _may_lose(self, name: str, phase: str) -> bool:
        is_outage = phase == "failover" and self._has_killed_their_node
        return ("outage" if is_outage else phase) in SENDERS[name].loses

    async def _each(self, call: Callable[[str, Sender], None]) -> None:
        await asyncio.gather(*(asyncio.to_thread(call, *each) for each in self._senders.items()))

    async def _write(self, phase: str, count: int) -> None:
        at = time.strftime("%F %T,000", time.localtime(WRITTEN_S))

        def write(name: str, sender: Sender) -> None:
            numbers = range(first := self._written[name, phase], first + count)
            sender.write([f"{at} {_level(n)} shop.cart: <{name} {phase} {n}>" for n in numbers])
            self._written[name, phase] += count

        await self._each(write)

    @asynccontextmanager
    async def _writing(self, phase: str) -> AsyncIterator[None]:
        """Give each sender a hundred lines a second."""
        is_done = False

        async def write() -> None:
            while not is_done:
                await asyncio.gather(self._write(phase, 50), asyncio.sleep(0.5))

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())
            yield
            is_done = True

    @asynccontextmanager
    async def _outage(self) -> AsyncIterator[None]:
        self._cluster.kill()
        yield
        self._cluster.start()
        await self._cluster.leader(_PATIENCE_S)

    async def _settle(self, phase: str) -> None:
        """Read until all promised lines have arrived, and no others do."""
        promised = [(name, phase) for name in self._senders if not self._may_lose(name, phase)]
        arrived_at = began = time.monotonic()
        while True:
            if await self._read():
                arrived_at = time.monotonic()
                continue
            is_whole = all(len(self._stored[each]) == self._written[each] for each in promised)
            if time.monotonic() - arrived_at > (_QUIET_S if is_whole else _STALL_S):
                break
            await asyncio.sleep(0.5)
        print(f"{phase}: the last line arrived after {arrived_at - began:.0f} s", flush=True)

    async def _read(self) -> bool:
        records = await self._log.read("logs", self._offset, limit=5000, consistency="linearizable")
        for record in records:
            self._offset = record.offset + 1
            if mark := _MARK.search((line := record.json())["message"]):
                name, number = mark[1], int(mark[3])
                self._stored[name, mark[2]][number] += 1
                is_redated = self._senders[name].keeps_time and record.timestamp != WRITTEN_S * 1000
                has_empty_field = "" in line.values()
                if line.get("level") != _level(number) or is_redated or has_empty_field:
                    self._misread[name] += 1
        return bool(records)

    def report(self) -> bool:
        """Print the counts, and return whether the manual is right."""
        print(f"\n{'lost, doubled of all':<20}", *(f"{each:>22}" for each in PHASES), " misread")
        failures = []
        for name in self._senders:
            promise, cells = SENDERS[name], []
            for phase in PHASES:
                stored, written = self._stored[name, phase], self._written[name, phase]
                lost, doubled = written - len(stored), stored.total() - len(stored)
                cells.append(f"{lost}, {doubled} of {written}".rjust(22))
                if lost and not self._may_lose(name, phase):
                    failures.append(f"{name} lost {lost} lines in the phase {phase}")
                if doubled and promise.is_ship:
                    failures.append(f"{name} doubled {doubled} lines in the phase {phase}")
            print(f"{name:<20}", *cells, f"{self._misread[name]:>8}")
        failures += [f"{name}: {count} lines were misread" for name, count in self._misread.items()]
        print(*failures, sep="\n")
        return not failures


def _level(number: int) -> str:
    return "INFO" if number % _ERROR_EVERY else "ERROR"


def _restart(sender: Sender, is_killed: bool) -> None:
    sender.stop(is_killed=is_killed)
    sender.start()


async def main(options: argparse.Namespace, folder: Path) -> bool:
    senders, is_installed = {}, True
    async with ProcessCluster.running(folder / "nodes", tls=True, root_token=ROOT) as cluster:
        ca, leader = cluster.variables["CUTE_CA"], await cluster.leader(_PATIENCE_S)
        names = sorted(cluster.http, key=lambda each: (each == leader) != options.at_leader)
        async with AsyncClient(cluster.urls, token=ROOT, ca=ca, timeout=120) as log:
            await log.create_stream("logs", {"compression.type": "zstd"})
            for name in filter(re.compile(options.only).search, SENDERS):
                streams = ["logs", *["logs.positions"] * SENDERS[name].is_ship]
                token = await log.create_token(name, "write", streams=streams, groups=[])
                (folder / name).mkdir()
                setup = Setup(folder / name, [*map(cluster.url, names)], ca, token)
                try:
                    senders[name] = SENDERS[name].create(setup)
                except NotInstalled as error:
                    print(f"{name} is not run: it {error}")
                    is_installed = False
            with ExitStack() as stack:
                for sender in senders.values():
                    stack.callback(sender.stop, is_killed=True)
                    sender.start()
                campaign = Campaign(cluster, log, senders)
                await campaign.run(options.backlog, options.outage_s, names[0])
    return campaign.report() and is_installed and bool(senders)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="make senders", description=__doc__.partition("\n")[0])
    parser.add_argument("--only", default="", metavar="REGEX", help=f"of {', '.join(SENDERS)}")
    parser.add_argument("--backlog", type=int, default=200_000, help="lines for each sender")
    parser.add_argument("--outage-s", type=float, default=40)
    parser.add_argument("--at-leader", action="store_true", help="send to it, not to a follower")
    arguments, scratch = parser.parse_args(), Path(tempfile.mkdtemp(prefix="cute-senders-"))
    print(f"files, which are kept after a failure: {scratch}", flush=True)
    if not asyncio.run(main(arguments, scratch)):
        sys.exit(1)
    shutil.rmtree(scratch)
