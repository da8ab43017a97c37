"""One node: a disk, a clock, and the process that runs there, composed as `Replica` does."""

from __future__ import annotations

from asyncio import _get_running_loop, _set_running_loop
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.assembly import assemble
from cute_logger.replication.engine.engine import Engine, Host
from cute_logger.replication.engine.health.clocks import wall_time_of
from cute_logger.replication.engine.recovery.startup import Recovered, recover
from cute_logger.replication.errors import DiskFull, Refused
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.model.metrics import Counters
from cute_logger.replication.raft.fatal import Fatal
from cute_logger.replication.raft.gate import PROMISES
from cute_logger.replication.raft.members import Members
from cute_logger.replication.raft.messages import Message
from cute_logger.replication.raft.read_index import OnReadIndex
from cute_logger.replication.state.commands import (
    AlterStream,
    AppendBatch,
    Command,
    DeleteGroup,
    DeleteStream,
    DeleteToken,
    DropIndex,
    EndTransaction,
    HoldBatch,
    RefuseParts,
    Transact,
    TrimStream,
)
from cute_logger.replication.transport.links import Inbox
from cute_logger.storage.errors import Damaged, DamagedBatch, Poisoned

from ..limits import LIMITS
from ..modes import DAMAGE, OLD_BYTES
from .clock import NodeClock
from .disk import Stopped
from .machine import DATA, Machine
from .process import Process
from .runtime import SimRuntime
from .scheduler import Step
from .watch import WatchedMachine
from .world import World

BOOTSTRAP_WAIT_S = 2.0


class SimNode(Machine):
    """A simulated machine and the node process that runs on it, across restarts.

    It starts, pauses and kills the process. `enter` runs steps inside the process; a step that is
    bound to an earlier `life` is dropped, and steps wait while the process is paused.
    """

    def __init__(self, node_id: str, world: World, clock: NodeClock) -> None:
        super().__init__(node_id, world)
        self.life = 0
        self.level = NEWEST_LEVEL
        """The newest feature level that the build on this machine knows."""
        self.starts_at: float | None = None
        """The time when the node will be started again, if it is down."""
        self.listed: list[str] | None = None
        """The nodes in its `cluster` setting; None for the initial members."""
        self.lacks_join = False
        """True if it starts without `join`, although it is not a founder on its first disk."""
        self.wall_offset_ms = 0
        self.disk_slow_s = 0.0
        self._clock = clock
        self._limits = replace(LIMITS, scrub_bytes_per_s=world.mode.scrub_bytes_per_s)
        self._paused_until = 0.0
        self._held: list[Step] = []
        """Steps that are deferred until the paused process resumes."""

    @property
    def inbox(self) -> Inbox | None:
        return self.process.engine if self.process is not None else None

    @property
    def members(self) -> Members:
        assert self.process is not None
        return self.process.core.members

    @property
    def is_up(self) -> bool:
        return self.process is not None

    @property
    def is_leader(self) -> bool:
        return self.process is not None and self.process.core.is_leader

    def start(self) -> None:
        """Recover and join the cluster; start again later if a disk fault interrupts that."""
        if self.process is not None:
            return
        self.starts_at = None
        self.life += 1
        self._world.trace.add(f"{self.id} starts, life {self.life}")
        self.disk.is_usable = True
        previous, self._world.clock = self._world.clock, self._clock
        try:
            self.process = self._build_process(recover(self._config(), self.disk))
        except Stopped:
            self._world.trace.add(f"{self.id} stopped while it recovered")
            if self._world.rng.random() < 0.5:
                self.disk.lose_power()
            else:
                self.disk.end_process()
            self.start_after(0.1)
            return
        except OSError as error:
            self._on_start_failure(error)
            return
        except (Exception, Fatal) as error:
            self._world.checks.violate("cannot start", f"{self.id}: {error!r}")
            return
        finally:
            self._world.clock = previous
            self.disk.is_usable = False
        self.disk_id = self.process.recovered.folder.disk_id
        if (rollback := self.process.recovered.folder.rollback) and not self.has_gone_back:
            self._world.checks.violate("a sound disk is accused", f"{self.id}: {rollback}")
        for _, damage in self.process.recovered.stream_files.detected_damage:
            self._check_damage(damage)
        self._world.checks.on_started(self.id)
        self._world.network.dial_all(self)
        if self.lacks_join:
            self.enter(partial(self.process.core.bootstrap.listen, BOOTSTRAP_WAIT_S))
        self.enter(self.process.engine.start)

    def _check_damage(self, damage: Damaged) -> None:
        if ({"rot"} | OLD_BYTES.keys()).isdisjoint(self._world.mode.faults):
            self._world.checks.violate("damaged without reason", f"{self.id}: {damage}")

    def start_after(self, delay_s: float) -> None:
        self.starts_at = self._world.scheduler.now + delay_s
        self._world.scheduler.after(delay_s, self._start_if_due)

    def _start_if_due(self) -> None:
        if self.starts_at is not None and self._world.scheduler.now >= self.starts_at:
            self.start()

    def _on_start_failure(self, error: OSError) -> None:
        if not self.disk.failures:
            self._world.checks.violate("cannot start", f"{self.id}: {error!r}")
        self._world.trace.add(f"{self.id} cannot start: {error!r}")
        self.disk.end_process()
        self.start_after(0.3)

    def _config(self) -> ReplicaConfig:
        listed = self.listed or self._world.initial_members
        peers = {peer: (peer, 0) for peer in listed if peer != self.id}
        is_replaced = self.disks > 1 and self._world.mode.initial_members is not None
        joins = self.id not in self._world.initial_members or is_replaced
        return ReplicaConfig(
            id=self.id,
            data=DATA,
            raft_address=(self.id, 0),
            peers=peers,
            joins=joins and not self.lacks_join,
            timing=self._world.mode.timing,
            limits=self._limits,
            index_folder=self._index_folder,
        )

    def _build_process(self, recovered: Recovered) -> Process:
        world = self._world
        runtime = SimRuntime(
            self,
            world.scheduler,
            self._clock,
            self.disk,
            world.rng,
            fsync_s=world.mode.fsync_s,
            wall_ms=self._own_ms,
        )
        runtime.disk_slow_s = self.disk_slow_s
        engine = assemble(
            recovered,
            self._config(),
            Host(
                emit=partial(self._emit, self.life),
                reconnect=partial(world.network.reconnect, self),
                on_failure=self._on_fatal_error,
                on_applied=self._on_applied,
                on_members=partial(world.network.follow, self),
                on_outdated=partial(world.scheduler.after, 0.0, partial(self._reopen, self.life)),
            ),
            runtime=runtime,
            files=self.disk,
            measures=Counters(),
            machine=WatchedMachine(self.id, recovered.machine, world.checks),
        )
        engine.level = self.level
        self._watch_reads(engine)
        return Process(recovered, runtime, engine, self._limits)

    def _watch_reads(self, engine: Engine) -> None:
        """Show each read index that `engine` gives out to the checks."""
        world, read_barrier = self._world, engine.read_barrier

        def watched_barrier(callback: OnReadIndex) -> None:
            began_at = world.scheduler.now

            def on_read_index(index: int | None) -> None:
                if index is not None:
                    world.checks.lemmas.on_read_index(engine.core, began_at, world.scheduler.now)
                callback(index)

            read_barrier(on_read_index)

        engine.read_barrier = watched_barrier  # type: ignore[method-assign]

    def _reopen(self, life: int) -> None:
        """Recover anew, as after the fetch of a snapshot."""
        if self.process is not None and self.life == life:
            world = self._world
            world.trace.add(f"{self.id} opens a snapshot")
            self._end_process(power=False)
            if "kill_writing" in world.mode.faults and not world.is_healing:
                # Installing is short and rare: random stops would hardly ever hit it.
                self.disk.stop_after = world.rng.choice((None, world.rng.randint(0, 30)))
            self.start()

    def kill(self, *, power: bool) -> None:
        """End the process at once; with `power`, as a power loss of the machine."""
        if self.process is not None:
            self._world.trace.add(f"{self.id} {'loses power' if power else 'is killed'}")
            self._end_process(power=power)

    def _end_process(self, *, power: bool) -> None:
        process, self.process = self.process, None
        if process is not None:
            process.close()
        self._paused_until = 0.0
        self._held.clear()
        self._world.network.on_process_death(self, silently=power)
        if power:
            self.disk.lose_power()
            self._lose_indexes()
        else:
            self.disk.end_process()

    def stop(self) -> None:
        """Shut down cleanly: transfer leadership, take a checkpoint, close."""
        process = self.process
        if process is None or process.is_stopping:
            return
        self._world.trace.add(f"{self.id} is stopped in order")
        process.is_stopping = True
        process.writes.close()
        life = self.life
        self.enter(lambda: ignore_result(process.engine.hand_off_leadership(None)))

        def checkpoint() -> None:
            if not process.engine.stopped:
                process.engine.background.persistence.checkpoint(partial(self._close, process))

        self._world.scheduler.after(0.5, partial(self.enter, checkpoint, life))

    def _close(self, process: Process) -> None:
        process.engine.stop()
        self.disk.is_usable = True
        try:
            process.recovered.close()
        except Stopped:
            pass
        except OSError as error:
            if not self.disk.failures:
                self._world.checks.violate("cannot close", f"{self.id}: {error!r}")
        finally:
            self.disk.is_usable = False
        self._world.trace.add(f"{self.id} has stopped")
        self._end_process(power=False)
        self.start_after(0.5)

    def pause(self, duration_s: float) -> None:
        """Freeze the process for `duration_s`, as SIGSTOP would."""
        self._world.trace.add(f"{self.id} stands still for {duration_s:.3f} s")
        self._paused_until = max(self._paused_until, self._world.scheduler.now + duration_s)
        self._world.scheduler.at(self._paused_until, self._wake)

    def resume(self) -> None:
        """End a pause early."""
        self._paused_until = 0.0
        self._wake()

    def _wake(self) -> None:
        """Run the steps held during a pause, in order, if the pause is over."""
        if self._world.scheduler.now >= self._paused_until:
            held, self._held = self._held, []
            for step in held:
                step()

    def set_disk_slow(self, delay_s: float) -> None:
        """Make every disk job take `delay_s` longer from now on."""
        self.disk_slow_s = delay_s
        if self.process is not None:
            self.process.runtime.disk_slow_s = delay_s

    def _own_ms(self) -> int:
        """Return this machine's wall clock, in ms."""
        return self._world.wall_ms() + self.wall_offset_ms

    def wall_ms(self) -> int:
        """Return the timestamp that the process gives a command, in ms."""
        assert self.process is not None
        stamp_ms, core = int(self.process.writes.wall_ms()), self.process.engine.core
        if not self.process.engine.clocks.has_majority and (
            self._continues_earlier_time(stamp_ms) or self._continues_log(stamp_ms)
        ):
            return stamp_ms
        # The only voter leads at once, and knows only its own clock until it hears of the others.
        if core.is_leader and len(core.members.newest.voters()) > 1:
            self._world.checks.check_timestamp(self.id, stamp_ms)
        return stamp_ms

    def _continues_earlier_time(self, stamp_ms: int) -> bool:
        """Return whether the stamp is nearer than the true time to the time before a step back.

        If all clocks go back by a fast clock's error, two nodes see the same as if that clock was
        corrected and the other became slow. Only a majority can tell which has happened.
        """
        world = self._world
        step_back_ms = world.highest_shift_ms - world.wall_shift_ms
        earlier_time_ms = world.wall_ms() + step_back_ms
        return abs(stamp_ms - earlier_time_ms) < step_back_ms

    def _continues_log(self, stamp_ms: int) -> bool:
        """Return whether the stamp is nearer than the true time to the log's newest timestamp.

        That timestamp was checked in its turn. It is ahead if, for example, one clock was corrected
        just as another jumped, so that the nodes saw both as wrong. After a restart, only a
        majority can tell that it is.
        """
        assert self.process is not None
        log_ms = wall_time_of(self.process.recovered.machine)
        return abs(stamp_ms - log_ms) < abs(self._world.wall_ms() - log_ms)

    def enter(self, step: Step, life: int | None = None) -> None:
        """Run `step` inside the node's process, or later if the process is paused.

        The step is dropped if the node is down, or if `life` is given and the node has restarted
        since.
        """
        process, world = self.process, self._world
        if process is None or (life is not None and life != self.life):
            return
        if world.scheduler.now < self._paused_until:
            self._held.append(partial(self.enter, step, self.life))
            return
        previous, world.clock = world.clock, self._clock
        outer_loop = _get_running_loop()
        _set_running_loop(process.loop)
        try:
            step()
            soon = process.runtime.soon
            while soon and self.process is process:
                soon.popleft()()
        finally:
            world.clock = previous
            _set_running_loop(outer_loop)
        if self.process is not None:
            world.checks.check(self.id, self.process.core)

    def on_crash_in_write(self) -> None:
        self._world.trace.add(f"{self.id} stopped while it wrote")
        self._end_process(power=self._world.rng.random() < 0.5)
        self.start_after(self._world.rng.uniform(0.05, 2.0))

    def on_job_failed(self, error: BaseException) -> None:
        _raise_if_interrupted(error)
        if isinstance(error, DamagedBatch):
            return  # a reader has it repaired
        if isinstance(error, Damaged) and DAMAGE & self._world.mode.faults.keys():
            return  # a log that cannot be read is set aside
        if self.process is not None and isinstance(error, (OSError, Damaged, Poisoned)):
            self._world.checks.violate("serves after a disk error", f"{self.id}: {error!r}")

    def _on_fatal_error(self, error: BaseException) -> None:
        """End the process after a fatal error of the engine, and schedule a restart."""
        _raise_if_interrupted(error)
        is_explained = isinstance(error, (OSError, Poisoned)) and bool(self.disk.failures)
        if not is_explained:
            self._world.checks.violate("a node died", f"{self.id}: {error!r}")
        self._world.trace.add(f"{self.id} exits: {error!r}")
        self._end_process(power=False)
        self.start_after(self._world.rng.uniform(0.3, 2.0))

    def _emit(self, life: int, peer: str, message: Message) -> None:
        if self.process is None or life != self.life:
            self._world.checks.violate("speaks after its end", f"{self.id}: {message!r}")
        else:
            now = self._world.scheduler.now
            self._world.checks.lemmas.on_sent(self.process.core, peer, message, now)
        if isinstance(message, PROMISES):
            self._world.checks.promised_terms[self.disk_id] = message.term
        self._world.network.emit(self, peer, message)

    def before_receive(self, disk_id: str, message: Message, sent_at: float) -> None:
        self._world.checks.lemmas.on_received(self.id, disk_id, message, sent_at)

    def submit(self, command: Command, on_outcome: Callable[[Any], None]) -> None:
        """Propose `command`; `on_outcome` gets its outcome."""
        process, life = self.process, self.life
        assert process is not None

        bodies = command.appends if isinstance(command, Transact) else [command]
        bodies = [command.append] if isinstance(command, HoldBatch) else bodies
        size = sum(len(each.body) for each in bodies if isinstance(each, AppendBatch))

        def on_resolved(outcome: Any) -> None:
            if self.process is None or life != self.life:
                self._world.checks.violate("answers after its end", f"{self.id}: {outcome!r}")
            if isinstance(outcome, DiskFull) and not (size or _may_lack_space(process, command)):
                self._world.checks.violate("what makes room was refused", f"{self.id}: {command}")
            on_outcome(outcome)

        try:
            process.writes.submit(command, size, on_resolved)
        except Refused as refusal:
            on_resolved(refusal)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine in the running process, which may end before it is done."""
        assert self.process is not None
        self.process.loop.run(work)

    def _on_applied(self) -> None:
        assert self.process is not None
        self.process.reads.on_applied()


def ignore_result(accepted: bool) -> None:
    """Discard whether a leadership transfer was accepted, so that a step returns None."""


def _raise_if_interrupted(error: BaseException) -> None:
    """Raise Ctrl-C or a test's time limit, which a node caught: neither is a fault of the node."""
    if not isinstance(error, (Exception, Fatal, Stopped)):
        raise error


def _may_lack_space(process: Process, command: Command) -> bool:
    """Return whether the disk is so full that it may refuse this command, which has no records."""
    if isinstance(command, TrimStream | DeleteStream | AlterStream | DropIndex | DeleteGroup):
        return False  # they free space
    if isinstance(command, EndTransaction | RefuseParts | DeleteToken):
        return False  # they end a transaction or an access
    return process.engine.background.capacity.is_critical()
