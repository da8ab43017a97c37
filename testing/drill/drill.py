"""A drill: a client workload, a sequence of faults, and the resulting report."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from math import inf
from random import Random
from typing import Any, Final

import aiohttp

from ...client import AsyncClient, CuteError, Forbidden, Unauthenticated, UnknownStream
from ...common.partitions import stored_name
from ..cluster import CuteCluster
from .checks import ByNode, check_history
from .faults import FAULTS
from .load import Load
from .observations import Observations, ServedRecords, Violation
from .one_node import NotServed, read_from_each
from .workload import Workload, WorkloadFailed

HOLD_S: Final = 1.5
"""A fault's minimum duration; above the election timeout, so an isolated node campaigns."""
DEGRADED_S: Final = 10.0
"""The time for which a node stays degraded once the rate is back.

If a former leader were fast again sooner, the next slow leader would stay for a minimum tenure.
"""
STEADY_S: Final = 1.0
"""The time for which the rate is measured before such a fault, and must be back before it ends."""
RECOVERY_S: Final = 60.0
PROGRESS_S: Final = 60.0
AGAIN_S: Final = 0.05


@dataclass(slots=True)
class Event:
    """An injected fault; times are seconds since the drill began."""

    fault: str
    began_s: float
    nodes: list[str] = field(default_factory=list)
    ended_s: float = 0.0
    gap_s: float = 0.0
    """The longest time without an acknowledgement, from the fault until writes resumed."""
    recovered_s: float | None = None
    """The time from the fault until the rate was back; None if the drill went on before that."""

    def line(self) -> str:
        """Return the line that is printed for the fault."""
        text = f"{self.began_s:6.1f} s  {self.fault} {', '.join(self.nodes)}".rstrip()
        text += f": nothing acknowledged for {self.gap_s:.2f} s"
        if not FAULTS[self.fault].degrades:  # scripts may parse these lines
            return text
        if self.recovered_s is None:
            return f"{text}, rate not back"
        return f"{text}, rate back after {self.recovered_s:.2f} s"

    def to_dict(self) -> dict[str, Any]:
        return {
            name: round(value, 3) if isinstance(value, float) else value
            for name, value in asdict(self).items()
        }


@dataclass(slots=True)
class Report:
    seen: Observations
    stream: str
    """The stream of the drill's own clients."""
    began_at: datetime = field(default_factory=lambda: datetime.now().astimezone())
    seconds: float = 0.0
    """The time for which the clients ran."""
    events: list[Event] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    missing: str = ""
    """The reason that the drill proves nothing, if there is one."""

    @property
    def verdict(self) -> str:
        if self.violations:
            return "FAIL"
        return "VACUOUS" if self.missing else "PASS"

    def to_dict(self) -> dict[str, Any]:
        """Return the report as `--json` prints it."""
        return {
            "verdict": self.verdict,
            "missing": self.missing or None,
            "began_at": self.began_at.isoformat(timespec="seconds"),
            "seconds": round(self.seconds, 3),
            "acknowledged": sum(1 for _ in self.seen.acknowledged()),
            "reads": sum(map(len, self.seen.reads.values())),
            "faults": [event.to_dict() for event in self.events],
            "elections": [
                {"term": term, "leader": leader, "at_s": round(at, 3)}
                for term, (at, leader) in self.seen.leaders.items()
            ],
            "violations": [violation._asdict() for violation in self.violations],
        }


class Drill:
    """One drill: its clients, faults and report. Call `run` once, on one event loop."""

    def __init__(
        self,
        urls: Sequence[str],
        cluster: CuteCluster | None,
        workload: Workload | None,
        chance: Random,
        on_event: Callable[[Event], None],
    ) -> None:
        """Prepare a drill of the local `cluster` or, if that is None, of the cluster at `urls`.

        `on_event` is called after each fault.
        """
        self.chance = chance
        self._on_event = on_event
        self.admin = AsyncClient(urls, ca=os.environ.get("CUTE_CA"))
        self.report = Report(Observations(), f"drill-{secrets.token_hex(4)}")
        self._urls = urls
        self._cluster = cluster
        self._load = Load(urls, self.report.stream, self.report.seen)
        self._workload = workload
        self._has_done_its_part = False
        self._normal_rate = 0.0
        self._clients: list[asyncio.Task[None]] = []

    @property
    def cluster(self) -> CuteCluster:
        assert self._cluster is not None
        return self._cluster

    async def run(self, plan: Iterator[str], seconds: float) -> Report:
        """Inject the plan's faults in turn, start none after `seconds`, and check the results.

        Raises CuteError if the cluster is unavailable at the start, or does not allow a drill.
        """
        report = self.report
        async with self.admin:
            await self.admin.create_stream(report.stream)
            try:
                await self._inject_faults(plan, seconds)
                await self._check()
            finally:
                await self._stop_clients()
                if self._cluster is None:
                    await self.admin.delete_stream(report.stream)
        report.missing = self._vacuous_reason()
        return report

    async def restart_clients(self) -> None:
        await self._stop_clients()
        self._clients = [asyncio.create_task(self._load.run())]
        if self._workload is not None:
            self._clients.append(asyncio.create_task(self._run_workload(self._workload)))

    async def _stop_clients(self) -> None:
        for task in self._clients:
            task.cancel()
        for ended in await asyncio.gather(*self._clients, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended

    async def _run_workload(self, workload: Workload) -> None:
        try:
            while True:
                await workload(self._urls, self.report.seen)
                self._has_done_its_part = True
                await asyncio.sleep(AGAIN_S)
        except WorkloadFailed as error:
            self._add_violation("workload failed", str(error))

    async def _inject_faults(self, plan: Iterator[str], seconds: float) -> None:
        began = self.report.seen.now()
        await self.restart_clients()
        await self._wait_for_progress("the drill began")
        await self._wait_for_workload()
        self._normal_rate = self._load.rate.per_second(began, self.report.seen.now())
        end = self.report.seen.now() + seconds
        for name in plan:
            if self.report.seen.now() > end or self.report.violations:
                break
            await self._inject(name)
        await self._stop_clients()
        self.report.seconds = self.report.seen.now()

    async def _wait_for_workload(self) -> None:
        """Wait for the workload's first acknowledgement: some start slowly, some never append."""
        with suppress(TimeoutError):
            async with asyncio.timeout(PROGRESS_S):
                while self._is_idle() and not (self._has_done_its_part or self.report.violations):
                    await asyncio.sleep(AGAIN_S)

    def _is_idle(self) -> bool:
        """Return True if there is a user workload and none of its appends was acknowledged."""
        return self._workload is not None and not any(
            each.ended < inf
            for stream, appends in self.report.seen.appends.items()
            if stream != self.report.stream
            for each in appends
        )

    async def _inject(self, name: str) -> None:
        fault, seen = FAULTS[name], self.report.seen
        if fault.degrades:
            await asyncio.sleep(STEADY_S)
            self._normal_rate = self._load.rate.per_second(seen.now() - STEADY_S, seen.now())
        event = Event(name, seen.now())
        self.report.events.append(event)
        try:
            try:
                event.nodes = await fault.strike(self)
                if fault.degrades:
                    await self._wait_for_rate(event)
                elif not fault.stops_writes:
                    await self._wait_for_progress(name)
                await asyncio.sleep(max(0.0, event.began_s + HOLD_S - seen.now()))
            finally:
                if self._cluster is not None:
                    await asyncio.to_thread(self._cluster.heal)
                event.ended_s = seen.now()
        except Forbidden, Unauthenticated:
            raise
        except (CuteError, TimeoutError) as error:
            self._add_violation("unavailable", f"{name}: {error}")
        await self._wait_for_progress(f"{name} was over")
        gaps = seen.gaps(event.began_s, seen.now())
        event.gap_s = max(end - begin for begin, end in gaps)
        if not fault.degrades:
            event.recovered_s = self._recovery_s(event)
        self._on_event(event)

    def _recovery_s(self, event: Event) -> float | None:
        return self._load.rate.recovery_s(self._normal_rate, event.began_s, self.report.seen.now())

    async def _wait_for_rate(self, event: Event) -> None:
        """Wait until the rate is back although the fault lasts, and record when it was."""
        await asyncio.sleep(DEGRADED_S)
        while (lasted_s := self.report.seen.now() - event.began_s) < RECOVERY_S:
            recovered_s = self._recovery_s(event)
            if recovered_s is not None and recovered_s + STEADY_S <= lasted_s:
                event.recovered_s = recovered_s
                await asyncio.sleep(recovered_s + DEGRADED_S - lasted_s)
                return
            await asyncio.sleep(AGAIN_S)
        now = self.report.seen.now()
        self._add_violation(
            "slow",
            f"the rate was not back {RECOVERY_S:g} s after {event.fault}:"
            f" {self._load.rate.per_second(now - STEADY_S, now):.0f} appends a second,"
            f" and {self._normal_rate:.0f} before",
        )

    async def _wait_for_progress(self, since: str) -> None:
        try:
            await self._load.goes_on(deadline_s=PROGRESS_S)
        except TimeoutError:
            self._add_violation(
                "unavailable", f"no write succeeded for {PROGRESS_S:g} s after {since}"
            )

    def _add_violation(self, kind: str, text: str) -> None:
        self.report.violations.append(Violation(kind, text))

    async def _check(self) -> None:
        try:
            contents = await self._read_contents()
        except (CuteError, NotServed, aiohttp.ClientError, TimeoutError) as error:
            text = f"{type(error).__name__}: {error}"
            self._add_violation("unavailable", f"cannot read the final contents: {text}")
        else:
            self.report.violations += check_history(self.report.seen, contents, self.report.stream)

    async def _read_contents(self) -> dict[str, ByNode]:
        """Read every node's copy of the streams that were appended to."""
        contents: dict[str, ByNode] = {}
        starts = self._start_offsets()
        for stream, start in sorted(starts.items()):  # a topic comes before its partitions
            try:
                info = await self.admin.stream(stream)
            except UnknownStream:
                contents[stream] = dict.fromkeys(self._urls, ServedRecords(start, []))
                continue
            if "compact" in str(info.config.get("cleanup.policy")):
                continue  # a missing record is not necessarily lost
            names = [*map(stored_name, info.partitions)] or [stream]
            for name in names:
                if name not in contents:
                    first = min(start, starts.get(name, start))
                    contents[name] = await read_from_each(self.admin, self._urls, name, first)
            if info.partitions:
                served = {name: next(iter(contents[name].values())) for name in names}
                self.report.seen.place_in_partitions(stream, served)
        return contents

    def _start_offsets(self) -> dict[str, int]:
        """Return the first offset to check in each stream, which may have much older records."""
        return {
            stream: 0 if self._cluster is not None else min(offsets)
            for stream, appends in self.report.seen.appends.items()
            if (offsets := [each.first_offset for each in appends if each.ended < inf])
        } | {self.report.stream: 0}

    def _vacuous_reason(self) -> str:
        if not self.report.events:
            return "no fault was injected"
        return "no append of the workload was acknowledged" if self._is_idle() else ""


def fault_cycle(names: Sequence[str], is_shuffled: bool, chance: Random) -> Iterator[str]:
    """Yield the fault names in an endless cycle, reshuffled for each round if `is_shuffled`."""
    while True:
        yield from chance.sample(names, len(names)) if is_shuffled else names
