"""Faults that a seed injects into the cluster and into the programs.

Each seed draws its own share of the allowed kinds and its own pace: few kinds in quick succession
reach states that an even mix of all does not. Faults may overlap.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from random import Random
from typing import Final

from ...client.async_client import AsyncClient
from ...client.errors import CuteError
from .aimed_faults import AimedFaults
from .nodes import Cluster, Node
from .plan import AIMED_FAULTS, LASTING_FAULTS, SLOW_FAULTS, USUAL_FAULTS
from .programs import Program
from .system import tcp
from .system.kernel import Machine, Process, kernel

KIND_SHARE: Final = 0.5
"""Chance that a seed uses an allowed kind of fault."""
AIMED_ONLY_SHARE: Final = 0.5
"""Chance that a seed with aimed faults omits the usual ones, which can hide their effects."""
SPANS_S: Final = (0.1, 0.5, 2.0, 4.0)
"""Typical lengths of a fault: from a hiccup to several election timeouts."""
SLOW_SPANS_S: Final = (0.5, 4.0, 12.0)
"""Typical lengths of one of the `SLOW_FAULTS`; nodes take seconds to notice one."""
SYNC_DELAYS_S: Final = (0.1, 0.3, 1.5)
LINK_DELAYS_S: Final = (0.05, 0.1, 0.3)
LONG_PAUSE_S: Final = 20.0
"""Typical length of a program's long pause: more than a consumer's lease."""
DEGRADATIONS: Final = ("slow-disk", "hang-disk", "slow-network", "cut-off")
AIM_S: Final = 0.006
"""Longest time from the start of an fsync to a fault that is aimed at it."""
CLOCK_SHIFT_S: Final = 3600
REPLACEMENT_S: Final = 3.0
"""The maximum time between taking a backup and restoring it."""
DOWNTIME_S: Final = 1.0


class Faults:
    """Injects one seed's faults into the cluster and the programs, at random virtual times."""

    def __init__(self, cluster: Cluster, programs: list[Program], chance: Random) -> None:
        self._count = 0
        self._aimed = AimedFaults(cluster, chance)
        self._cluster = cluster
        self._programs = programs
        self._chance = chance
        self._begin_until = 0.0
        self._last_until = 0.0
        self._operator = Process(tcp.add_machine("operator", "127.0.3.2"))

    @property
    def count(self) -> int:
        return self._count + self._aimed.count

    @property
    def have_ended(self) -> bool:
        return kernel.scheduler.now > max(
            self._begin_until, self._last_until, self._aimed.last_until
        )

    def begin(self, names: list[str], seconds: float) -> None:
        """Schedule faults of the kinds in `names` for the next `seconds`; some may end later."""
        chance = self._chance
        self._begin_until = kernel.scheduler.now + seconds
        kernel.scheduler.at(self._begin_until, self._cancel_program_faults)
        names = self._begin_aimed(names)
        of_programs = [kind for kind in names if kind.endswith(("-program", "-clients"))]
        of_nodes = [kind for kind in names if kind not in (*of_programs, *LASTING_FAULTS)]
        if lasting := [kind for kind in names if kind in LASTING_FAULTS]:
            first = partial(self._plan_lasting, chance.choice(lasting))
            kernel.scheduler.after(chance.uniform(0.1, 0.5) * seconds, first)
        for allowed, gaps_s in ((of_nodes, (1.0, 2.0, 4.0)), (of_programs, (0.5, 1.0, 2.0))):
            kinds = [kind for kind in allowed if chance.random() < KIND_SHARE] or allowed
            if "kill-program" in allowed:  # the commonest fault, and the one that programs forget
                kinds = [*kinds, "kill-program", "kill-program"]
            if kinds:
                self._plan_next(kinds, chance.choice(gaps_s))

    def _begin_aimed(self, names: list[str]) -> list[str]:
        """Begin this seed's share of the aimed faults; return the other faults that it may use."""
        allowed = [kind for kind in names if kind in AIMED_FAULTS]
        if not allowed:
            return names
        kinds = [kind for kind in allowed if self._chance.random() < KIND_SHARE] or allowed
        self._aimed.begin(kinds, self._programs, self._begin_until)
        omitted = USUAL_FAULTS if self._chance.random() < AIMED_ONLY_SHARE else []
        return [kind for kind in names if kind not in (*allowed, *omitted)]

    def _plan_next(self, kinds: list[str], gap_s: float) -> None:
        def inject_and_continue() -> None:
            if kernel.scheduler.now < self._begin_until:
                self._inject_soon(self._chance.choice(kinds))
                self._plan_next(kinds, gap_s)

        kernel.scheduler.after(self._chance.expovariate(1 / gap_s), inject_and_continue)

    def _plan_lasting(self, kind: str) -> None:
        """Inject one of the `LASTING_FAULTS` as soon as the cluster's state allows it."""
        cluster = self._cluster
        if kind == "make-anew":
            self._replace_soon(kind, cluster.wipe_all)
        elif kind == "restore" and (restore := cluster.backup()):
            self._replace_soon(kind, restore)
        elif kind == "lose-node" and cluster.is_healthy():
            node = self._chance.choice(cluster.nodes)
            node.is_lost = True
            node.kill(power=self._chance.random() < 0.5)
            self._log(f"{kind}: {node.id} is gone for good", kernel.scheduler.now)
        elif kind == "degrade-node" and cluster.is_healthy() and (leader := cluster.leader()):
            node = self._chance.choice([leader, *cluster.nodes])
            node.is_degraded = True
            act = self._chance.choice(DEGRADATIONS)
            delay = self._degrade(act, node, inf)
            self._log(f"{kind}: {act} {node.id}{delay}, permanently", kernel.scheduler.now)
        elif kernel.scheduler.now + 0.5 < self._begin_until:
            kernel.scheduler.after(0.5, partial(self._plan_lasting, kind))

    def _replace_soon(self, kind: str, replace: Callable[[], None]) -> None:
        at = kernel.scheduler.now + self._chance.uniform(0.0, REPLACEMENT_S)
        if kind == "restore":
            kernel.log("restore: the backup is taken", "FAULT")
        self._last_until = max(self._last_until, at + DOWNTIME_S)

        def inject() -> None:
            self._log(f"{kind}: another cluster takes the addresses", at)
            replace()
            for node in self._cluster.nodes:
                kernel.scheduler.after(DOWNTIME_S, node.start)

        kernel.scheduler.at(at, inject)

    def _inject_soon(self, kind: str) -> None:
        """Inject a fault now, or during the next fsync, which random timing would rarely hit."""
        strike = partial(self._inject, kind)
        if self._chance.random() < 0.5:
            strike()
        else:
            aim = partial(kernel.scheduler.after, self._chance.random() * AIM_S, strike)
            self._cluster.on_sync.append(aim)

    def _inject(self, kind: str) -> None:
        if kernel.scheduler.now >= self._begin_until:
            return
        chance, nodes = self._chance, self._cluster.nodes
        span_s = chance.choice(SLOW_SPANS_S if kind in SLOW_FAULTS else SPANS_S) * chance.uniform(
            0.5, 1.5
        )
        act, _, whom = kind.rpartition("-")
        leader = self._cluster.leader()
        if whom in ("program", "clients"):
            self._inject_into_programs(kind, span_s)
        elif whom == "all":
            self._inject_into_nodes(kind, act, nodes, span_s)
        elif whom == "follower":
            follower = chance.choice([node for node in nodes if node is not leader])
            self._inject_into_nodes(kind, act, [follower], span_s)
        elif leader is not None:
            self._inject_into_nodes(kind, act or kind, [leader], span_s)

    def _inject_into_nodes(self, kind: str, act: str, nodes: list[Node], span_s: float) -> None:
        node, until = nodes[0], kernel.scheduler.now + span_s
        lasting = f" for {span_s:.1f} s"
        if act in ("kill", "power"):
            for each in nodes:
                each.kill(power=act == "power")
                kernel.scheduler.at(until, each.start)
        elif act == "pause" and node.process is not None:
            node.process.paused_until = max(node.process.paused_until, until)
        elif act in DEGRADATIONS:
            lasting = self._degrade(act, node, until) + lasting
        elif act == "shift":
            node.machine.wall_shift_s = CLOCK_SHIFT_S
            kernel.scheduler.at(until, partial(setattr, node.machine, "wall_shift_s", 0.0))
        elif act == "wipe" and self._cluster.is_healthy():  # two lost disks are a lost majority
            node.wipe()
            kernel.scheduler.at(until, node.start)
        elif act == "drain":
            self._run_operation(partial(_drain, node.id, span_s))
        elif act == "transfer":
            self._run_operation(AsyncClient.transfer_leadership)
            lasting = ""
        elif act == "restart" and node.restart():
            lasting = ""
        else:
            return
        self._log(f"{kind}: {', '.join(each.id for each in nodes)}{lasting}", until)

    def _degrade(self, act: str, node: Node, until: float) -> str:
        """Apply one of the `DEGRADATIONS`; return its delay, if any, as text for the history."""
        machine, delay_s = node.machine, 0.0
        others = [each.machine for each in self._cluster.nodes if each is not node]
        if act == "slow-disk":
            delay_s = self._chance.choice(SYNC_DELAYS_S)
            machine.slow_syncs.add(delay_s, until)
        elif act == "hang-disk":
            machine.slow_syncs.add(inf, until)
            machine.slow_writes.add(inf, until)
        elif act == "slow-network":
            delay_s = self._chance.choice(LINK_DELAYS_S)
            for other in others:
                machine.slow_links[other.name].add(delay_s, until)
                other.slow_links[machine.name].add(delay_s, until)
        else:
            for other in others:
                machine.cut(other, until)
        return f" by {delay_s} s" if delay_s else ""

    def _run_operation(self, act: Callable[[AsyncClient], Awaitable[object]]) -> None:
        async def operate() -> None:
            async with AsyncClient(self._cluster.urls, token=self._cluster.root_token) as log:
                with suppress(CuteError):  # another fault came in between
                    await act(log)

        self._operator.spawn(lambda: asyncio.run(operate()))

    def _inject_into_programs(self, kind: str, span_s: float) -> None:
        chance = self._chance
        is_gentle = kind == "cut-off-program"
        running = [each for each in self._programs if each.process and (each.crashes or is_gentle)]
        if not running:
            return
        program = chance.choice(running)
        if kind == "restart-clients":
            for each in running:
                self._kill(kind, each)
        elif is_gentle:
            nodes = chance.sample(self._cluster.nodes, chance.randint(1, len(self._cluster.nodes)))
            self._cut(kind, program.machine, nodes, span_s)
        else:
            assert program.process is not None
            strike = partial(self._kill, kind, program)
            if kind == "pause-program":
                long_s = LONG_PAUSE_S * chance.uniform(0.9, 1.1)
                strike = partial(self._pause, program, chance.choice((span_s, span_s, long_s)))
            # Usually just after an effect, when the program has not yet recorded it.
            effects = chance.choice((0, 1, 1, 2, 3, 5))
            program.process.schedule_fault(strike, effects, int(2 ** chance.uniform(0, 4)) - 1)

    def _kill(self, kind: str, program: Program) -> None:
        self._count += 1
        program.kill(kind, power=kind == "power-program")

    def _pause(self, program: Program, span_s: float) -> None:
        process = program.process
        assert process is not None
        process.paused_until = kernel.scheduler.now + span_s
        text = f"pause-program: {program.name} for {span_s:.1f} s{process.describe_location()}"
        self._log(text, process.paused_until)

    def _cut(self, kind: str, machine: Machine, nodes: list[Node], span_s: float) -> None:
        until = kernel.scheduler.now + span_s
        for node in nodes:
            machine.cut(node.machine, until)
        names = ", ".join(sorted(node.id for node in nodes))
        self._log(f"{kind}: {machine.name} from {names} for {span_s:.1f} s", until)

    def _cancel_program_faults(self) -> None:
        for program in self._programs:
            if program.process is not None:
                program.process.schedule_fault(None)

    def _log(self, text: str, until: float) -> None:
        self._count += 1
        self._last_until = max(self._last_until, until)
        kernel.log(text, "FAULT")


async def _drain(node: str, span_s: float, log: AsyncClient) -> None:
    try:
        await log.drain(node)
        await asyncio.sleep(span_s)
    finally:
        await log.undrain(node, timeout=120)
