"""The faults that can be injected into an `Arena` under load.

Each is a function (a `Strike`) that calls `load.strike()` to start measuring the write gap, and
undoes the fault before it returns. It asserts only how the nodes react; the caller checks the
records afterwards.
"""

from __future__ import annotations

import asyncio
import random
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, TypeAlias

from cute_logger.client import AsyncClient

from .arena import NAMES, Arena
from .damage import DAMAGES
from .load import Load
from .tracing import SYNCS, WRITES

Strike: TypeAlias = Callable[[Arena, Load], Awaitable[None]]

HOLD_S: Final = 1.5
"""Fault duration: above the longest election timeout, so an isolated node starts an election."""
EXIT_DISK_FAILED: Final = 70
EXIT_S: Final = 10.0
STOP_S: Final = 60.0
JUMP_MS: Final = 3_600_000
CLOCK_OFFSET_MS_MAX: Final = 10_000
SLOW_FSYNC_US: Final = 200_000
STALLED_FSYNC_US: Final = 2_000_000
HUNG_FSYNC_US: Final = 10_000_000


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    strike: Strike
    takes_all: bool = False
    """Whether the fault blocks all writes. If so, the write gap is measured from its end."""
    needs_tracing: bool = False
    gap_s_median_max: float | None = None
    gap_s_max: float | None = None


async def _hold(load: Load) -> None:
    """Wait until writes have resumed, and the fault has lasted at least `HOLD_S`."""
    await load.goes_on()
    await asyncio.sleep(max(0.0, load.struck_at + HOLD_S - load.seen.now()))


async def _kill(arena: Arena, load: Load, *names: str) -> None:
    load.strike()
    arena.cluster.kill(*names)
    if len(names) == len(NAMES):
        load.strike()
    else:
        await load.goes_on()
    arena.cluster.start(*names)


async def kill_leader(arena: Arena, load: Load) -> None:
    await _kill(arena, load, await arena.cluster.leader())


async def kill_follower(arena: Arena, load: Load) -> None:
    await _kill(arena, load, random.choice(arena.followers(await arena.cluster.leader())))


async def kill_all(arena: Arena, load: Load) -> None:
    await _kill(arena, load, *NAMES)


async def _freeze(arena: Arena, load: Load, name: str) -> None:
    load.strike()
    arena.cluster.signal(signal.SIGSTOP, name)
    await _hold(load)
    arena.cluster.signal(signal.SIGCONT, name)


async def freeze_leader(arena: Arena, load: Load) -> None:
    await _freeze(arena, load, await arena.cluster.leader())


async def freeze_follower(arena: Arena, load: Load) -> None:
    await _freeze(arena, load, random.choice(arena.followers(await arena.cluster.leader())))


async def _cut(arena: Arena, load: Load, *ways: tuple[str, str]) -> None:
    load.strike()
    arena.network.cut(*ways)
    await _hold(load)
    arena.network.heal()


async def cut_off_leader(arena: Arena, load: Load) -> None:
    """Partition the leader from the other nodes in both directions;
    clients still reach all nodes."""
    await _cut(arena, load, *arena.network.both_ways(await arena.cluster.leader()))


async def mute_leader(arena: Arena, load: Load) -> None:
    """Drop the leader's packets to the other nodes, but not theirs to the leader."""
    await _cut(arena, load, *arena.network.ways_from(await arena.cluster.leader()))


async def deafen_leader(arena: Arena, load: Load) -> None:
    """Drop the other nodes' packets to the leader, but not the leader's to them."""
    leader = await arena.cluster.leader()
    await _cut(arena, load, *(way[::-1] for way in arena.network.ways_from(leader)))


async def cut_bridge(arena: Arena, load: Load) -> None:
    """Partition the leader from one follower; the third node still reaches both."""
    leader = await arena.cluster.leader()
    other = random.choice(arena.followers(leader))
    await _cut(arena, load, *arena.network.both_ways(leader, other))


async def lose_packets(arena: Arena, load: Load) -> None:
    """Drop 10 to 20 % of the packets between nodes."""
    load.strike()
    for name in NAMES:
        arena.network.lose(random.uniform(0.1, 0.2), *arena.network.ways_from(name))
    await _hold(load)
    arena.network.heal()


async def power_off_one(arena: Arena, load: Load) -> None:
    name = random.choice(NAMES)
    load.strike()
    arena.lose_power(name)
    await load.goes_on()
    arena.cluster.start(name)


async def power_off_all(arena: Arena, load: Load) -> None:
    arena.lose_power(*NAMES)
    load.strike()
    arena.cluster.start()


async def _fail_calls(arena: Arena, load: Load, name: str, calls: str) -> None:
    """Make a node's disk calls fail with EIO; it must exit at once, and the others continue."""
    injection = arena.inject(name, calls, "error=EIO:when=1+")
    load.strike()
    code = await arena.exit_code(name, STOP_S)
    ended = time.time()
    arena.stop_injecting()
    assert code == EXIT_DISK_FAILED, f"{name} ended with {code}"
    delay_s = ended - injection.injected_at()[0]
    assert delay_s < EXIT_S, f"{name} ended {delay_s:.3f} s after the disk failed"
    await load.goes_on()
    told = [*load.seen.acknowledged()]
    survivor = next(other for other in NAMES if other != name)
    (served,) = await load.served_by(arena.cluster.url(survivor))
    alone = [each for each in told if served.marks[each.first_offset] != each.marks[0]]
    assert not alone, f"{name} acknowledged what nobody else has: {alone[:5]}"
    arena.cluster.start(name)


async def fail_leaders_fsync(arena: Arena, load: Load) -> None:
    await _fail_calls(arena, load, await arena.cluster.leader(), SYNCS)


async def fail_followers_fsync(arena: Arena, load: Load) -> None:
    leader = await arena.cluster.leader()
    await _fail_calls(arena, load, random.choice(arena.followers(leader)), SYNCS)


async def fail_writes(arena: Arena, load: Load) -> None:
    await arena.cluster.leader()
    await _fail_calls(arena, load, random.choice(NAMES), WRITES)


async def slow_leaders_fsync(arena: Arena, load: Load) -> None:
    """Delay each of the leader's fsyncs by 0.2 s, which may cause at most one election."""
    leader = await arena.cluster.leader()
    term = await arena.term()
    arena.inject(leader, SYNCS, f"delay_exit={SLOW_FSYNC_US}")
    load.strike()
    await _hold(load)
    arena.stop_injecting()
    elections = await arena.term() - term
    assert elections <= 1, f"{elections} elections while the leader's disk was slow"


async def hang_leaders_fsync(arena: Arena, load: Load) -> None:
    """Hang an fsync on the leader; another node must take over before it returns."""
    leader = await arena.cluster.leader()
    arena.inject(leader, SYNCS, f"delay_exit={HUNG_FSYNC_US}")
    load.strike()
    await load.goes_on()
    assert await arena.agreed_leader() != leader
    arena.stop_injecting()


async def stall_followers_fsync(arena: Arena, load: Load) -> None:
    """Delay each fsync of both followers by 2 s, and check that this causes no election."""
    leader = await arena.cluster.leader()
    term = await arena.term()
    for name in arena.followers(leader):
        arena.inject(name, SYNCS, f"delay_exit={STALLED_FSYNC_US}")
    load.strike()
    await _hold(load)
    arena.stop_injecting()
    elections = await arena.term() - term
    assert elections == 0, f"{elections} elections while the followers' disks stalled"


async def _fill(arena: Arena, load: Load, *names: str) -> None:
    """Fill the disks completely, and free the space again after a while."""
    load.strike()
    for name in names:
        arena.disks[name].fill()
    await asyncio.sleep(HOLD_S)
    for name in names:
        arena.disks[name].make_room()
    if len(names) * 2 > len(NAMES):
        load.strike()
    for name in names:
        if not arena.is_running(name):
            arena.cluster.start(name)


async def fill_leaders_disk(arena: Arena, load: Load) -> None:
    await _fill(arena, load, await arena.cluster.leader())


async def fill_followers_disk(arena: Arena, load: Load) -> None:
    await _fill(arena, load, random.choice(arena.followers(await arena.cluster.leader())))


async def fill_majority(arena: Arena, load: Load) -> None:
    await arena.cluster.leader()
    await _fill(arena, load, *random.sample(NAMES, 2))


async def _until_clocks_agree(url: str) -> None:
    """Wait until all nodes report a clock offset below a second.

    Nodes report their clocks once a second, so a jump from an earlier round may still show.
    """
    async with asyncio.timeout(STOP_S), AsyncClient([url]) as client:
        while True:
            offsets_ms = [node.clock_offset_ms for node in (await client.cluster()).nodes]
            if all(offset is not None and abs(offset) < 1000 for offset in offsets_ms):
                return
            await asyncio.sleep(0.1)


async def jump_clocks(arena: Arena, load: Load) -> None:
    """Shift wall clocks by an hour, and check that no record gets a timestamp in the future.

    The leader's clock jumps ahead and then back, one follower's ahead, and the other's back. The
    shifts stay in place until the end, so by then all three clocks are wrong.
    """
    leader = await arena.cluster.leader()
    ahead, back = arena.followers(leader)
    await _until_clocks_agree(arena.cluster.url(leader))
    load.strike()
    for name, shift_ms in (leader, JUMP_MS), (leader, -JUMP_MS), (ahead, JUMP_MS), (back, -JUMP_MS):
        arena.clocks[name].jump(shift_ms)
        await load.goes_on()
    for name in NAMES:
        arena.clocks[name].jump(0)
    async with AsyncClient([arena.cluster.url(leader)]) as client:
        times = [record.timestamp async for record in client.read_iter(load.stream)]
    assert max(times) < time.time() * 1000 + CLOCK_OFFSET_MS_MAX, "a stamp goes by a wrong clock"


def _damage(kind: str) -> Strike:
    async def strike(arena: Arena, load: Load) -> None:
        name = random.choice(NAMES)
        await load.append_large(20, 30_000)
        load.strike()
        # One that stops in order leaves a checkpoint and a log that nobody needs.
        arena.cluster.signal(signal.SIGTERM if kind == "checkpoint" else signal.SIGKILL, name)
        assert await arena.exit_code(name, STOP_S) is not None, f"{name} did not stop"
        await load.goes_on()
        await DAMAGES[kind](arena, load, name)

    return strike


FAULTS: Final = {
    fault.name: fault
    for fault in (
        Fault("kill leader", kill_leader, gap_s_median_max=0.5, gap_s_max=5),
        Fault("kill follower", kill_follower, gap_s_max=5),
        Fault("kill all", kill_all, takes_all=True, gap_s_max=5),
        Fault("freeze leader", freeze_leader, gap_s_median_max=1.2, gap_s_max=5),
        Fault("freeze follower", freeze_follower, gap_s_max=5),
        Fault("cut off leader", cut_off_leader, gap_s_median_max=1.2, gap_s_max=5),
        Fault("mute leader", mute_leader, gap_s_median_max=1.2, gap_s_max=5),
        Fault("deafen leader", deafen_leader, gap_s_median_max=1.2, gap_s_max=5),
        Fault("cut bridge", cut_bridge, gap_s_max=5),
        Fault("lose packets", lose_packets, gap_s_max=5),
        Fault("power off one", power_off_one, gap_s_max=5),
        Fault("power off all", power_off_all, takes_all=True, gap_s_max=5),
        Fault("fail leader's fsync", fail_leaders_fsync, needs_tracing=True, gap_s_max=5),
        Fault("fail follower's fsync", fail_followers_fsync, needs_tracing=True, gap_s_max=5),
        Fault("fail writes", fail_writes, needs_tracing=True, gap_s_max=5),
        Fault("slow leader's fsync", slow_leaders_fsync, needs_tracing=True, gap_s_max=5),
        Fault("hang leader's fsync", hang_leaders_fsync, needs_tracing=True, gap_s_max=5),
        Fault(
            "stall followers' fsync",
            stall_followers_fsync,
            needs_tracing=True,
            gap_s_max=8,
        ),
        Fault("fill leader's disk", fill_leaders_disk, gap_s_max=5),
        Fault("fill follower's disk", fill_followers_disk, gap_s_max=5),
        Fault("fill majority", fill_majority, takes_all=True),
        Fault("jump clocks", jump_clocks, gap_s_max=5),
        *(Fault(f"damage {kind}", _damage(kind), gap_s_max=5) for kind in DAMAGES),
    )
}
