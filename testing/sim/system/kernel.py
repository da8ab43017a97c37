"""Machines, their processes, and threads that take turns in virtual time.

Each thread is a greenlet that runs until it waits; the scheduler runs in the main greenlet. A
killed process is never resumed and never collected, so not even its `finally` blocks run.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final, NoReturn

from greenlet import getcurrent, greenlet

from ..engine.world.scheduler import Scheduler, Trace

CLOCK_READ_S: Final = 1e-6
"""Time that reading a clock takes, so that loops which poll the clock end."""
WAKE_S: Final = 50e-6
"""Longest delay until a woken thread runs; it varies the order of threads."""


class NotSimulated(RuntimeError):
    """A program did something that would make a seed depend on the real world."""


class CannotWait(NotSimulated):
    """Code outside any simulated process, such as `simulate` itself, tried to block."""


class Slowness:
    """The delays that faults add to a disk or a link. Where they overlap, the longest counts."""

    def __init__(self) -> None:
        self._faults: list[tuple[float, float]] = []

    def add(self, delay_s: float, until: float) -> None:
        """Delay operations by `delay_s`, but not beyond the time `until`; both may be infinite."""
        self._faults = [each for each in self._faults if each[1] > kernel.scheduler.now]
        self._faults.append((delay_s, until))

    def delay_s(self) -> float:
        """Return the delay of an operation that begins now."""
        longest_s = 0.0
        for delay_s, until in self._faults:
            longest_s = max(longest_s, min(delay_s, until - kernel.scheduler.now))
        return longest_s


class Machine:
    """A host with an address, clocks and power."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.has_power = True
        self.boots = 0
        """Count of power losses."""
        self.uptime_s = kernel.chance.uniform(10.0, 1000.0)
        """Reading of the monotonic clock at virtual time 0."""
        self.wall_shift_s = 0.0
        self.slow_writes, self.slow_syncs = Slowness(), Slowness()
        self.slow_links: defaultdict[str, Slowness] = defaultdict(Slowness)
        """Delays of the packets that this machine sends, by the receiver's name."""
        self._cut_until: dict[str, float] = {}

    def cut(self, other: Machine, until: float) -> None:
        """Drop all packets between the two machines until this virtual time."""
        until = max(until, self._cut_until.get(other.name, 0.0))
        self._cut_until[other.name] = other._cut_until[self.name] = until

    def reaches(self, other: Machine) -> bool:
        return other.has_power and self._cut_until.get(other.name, 0.0) <= kernel.scheduler.now


class Process:
    """A simulated process, from start to exit. Subclasses observe it through the `on_…` methods."""

    counts_turns = False
    """True if `take_turn` must see every wait, even one during which nothing else happens."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.pid = 1000 + len(kernel.processes)
        self.is_alive = True
        self.paused_until = 0.0
        self.fibers: list[Fiber] = []
        """Threads that have not ended, the main thread first."""
        self.held: dict[Callable[[], object], None] = {}
        """Functions that release what the process holds when it ends: sockets, databases."""
        self.own: dict[object, Any] = {}
        """This process's private copies of interpreter-wide state, such as log handlers."""
        self._time = 0.0
        kernel.processes.append(self)

    def now(self) -> float:
        """Return the virtual time; each reading is later than the one before."""
        now, least = kernel.scheduler.now, self._time + CLOCK_READ_S
        now = self._time = now if now > least else least  # `max` takes twice as long
        return now

    @contextmanager
    def frozen_time(self) -> Iterator[None]:
        """Undo the block's readings of the clock, so that it leaves no trace in the simulation."""
        before = self._time
        try:
            yield
        finally:
            self._time = before

    def spawn(self, work: Callable[[], object], *, is_daemon: bool = False) -> Fiber:
        """Start a thread. `work` must not raise."""
        fiber = Fiber(self, work, is_daemon=is_daemon)
        self.fibers.append(fiber)
        fiber.wake()
        return fiber

    def end(self, *, power: bool = False) -> None:
        """Kill the process as `kill -9` does; with `power`, its machine also loses power."""
        if power:
            self.machine.has_power = False
            self.machine.boots += 1
        self.is_alive = False
        for release in list(self.held):
            release()

    def exit(self, status: int) -> NoReturn:
        """Exit from inside the process, as `os._exit` does."""
        self.end()
        self.on_exit(status)
        kernel.main.switch()
        raise AssertionError("a dead process was resumed")

    def take_turn(self, fiber: Fiber) -> None:
        """Run `fiber` until it waits."""
        kernel.process = self
        fiber.switch()
        kernel.process = kernel.outside

    def on_exit(self, status: int) -> None: ...

    def on_thread_error(self, error: BaseException) -> None: ...

    def on_output(self, line: str) -> None:
        kernel.log(line)

    def before_step(self, step: str) -> None:
        """Hook before work that a replaced consumer must not do; it may block. Times freezes."""

    def on_effect(self) -> None:
        """Hook for an externally visible change, such as output or a commit; used to time kills."""


class Fiber(greenlet):  # type: ignore[misc]  # greenlet has no types
    """A thread of a simulated process."""

    def __init__(self, process: Process, work: Callable[[], object], *, is_daemon: bool) -> None:
        super().__init__(parent=kernel.main)
        self.process = process
        self.is_daemon = is_daemon
        self.has_ended = False
        self.ending = Signal()
        self.thread: Any = None
        """The `threading.Thread`, once there is one."""
        self.ident = kernel.number()
        self._work = work
        self._turn = 0
        """Number of times this thread was resumed; used to ignore outdated wake-ups."""
        self._deadline = math.inf
        self._alarm_at = math.inf
        """Time of this thread's earliest scheduled timer, which later waits reuse if they can."""

    def run(self) -> None:
        self._work()
        self.has_ended = True
        self.process.fibers.remove(self)
        self.ending.notify()

    def wake(self) -> None:
        delay_s = kernel.chance.random() * WAKE_S
        kernel.scheduler.after(delay_s, partial(self._resume, self._turn))

    def wait(self, deadline: float) -> None:
        """Suspend this thread until `wake` or the virtual time `deadline` (may be infinite)."""
        self._deadline = deadline
        if deadline < self._alarm_at:
            self._set_alarm()
        kernel.main.switch()
        self._deadline = math.inf

    def _set_alarm(self) -> None:
        self._alarm_at = self._deadline
        kernel.scheduler.at(self._deadline, self._on_alarm)

    def _on_alarm(self) -> None:
        now = kernel.scheduler.now
        if self._alarm_at > now:  # an earlier alarm has taken this one's place
            return
        self._alarm_at = math.inf
        if self._deadline <= now:
            self._resume(self._turn)
        elif self._deadline != math.inf:
            self._set_alarm()

    def _resume(self, turn: int) -> None:
        process = self.process
        if turn != self._turn or not process.is_alive:
            return
        if process.paused_until > kernel.scheduler.now:
            kernel.scheduler.at(process.paused_until, self.wake)
            return
        self._turn += 1
        process.take_turn(self)


class Signal:
    """A condition variable: threads wait on it, and code that changes the state calls `notify`."""

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: dict[int, Fiber] = {}

    def notify(self) -> None:
        if self._waiting:
            waiting, self._waiting = self._waiting, {}
            for fiber in waiting.values():
                fiber.wake()

    def wait_for(self, is_met: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `is_met()`; return False if `timeout_s` has passed first."""
        return bool(is_met() or self.wait(is_met, timeout_s))

    def wait[T](self, look: Callable[[], T], timeout_s: float | None) -> T:
        """Wait for a change that makes `look()` true, or `timeout_s`; return its last result."""
        fiber = kernel.fiber()
        deadline = math.inf if timeout_s is None else fiber.process.now() + timeout_s
        while True:
            self._waiting[fiber.ident] = fiber
            fiber.wait(deadline)
            self._waiting.pop(fiber.ident, None)
            found = look()
            if found or kernel.scheduler.now >= deadline:
                return found


class Kernel:
    """The simulated kernel: scheduler, random source and processes; one per interpreter."""

    def __init__(self) -> None:
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler, lines_max=0)
        """The hash over all packets and all lines of the history."""
        self.chance = Random(0)
        self.main = getcurrent()
        self.processes: list[Process] = []
        """All processes ever started; collecting a dead one would run its `finally` blocks."""
        self.outside: Process
        """The process of code that runs in the main greenlet: the scenario and its checks."""
        self.process: Process
        """The process whose code runs now."""
        self.on_log: Callable[[str, str], None] = lambda who, text: None
        self.on_refusal: Callable[[NotSimulated], None] = lambda refusal: None
        self._number = 0

    def number(self) -> int:
        """Return a positive number that was not returned before."""
        self._number += 1
        return self._number

    def fiber(self) -> Fiber:
        """Return the running thread. Raises CannotWait outside of all processes."""
        fiber = getcurrent()
        if not isinstance(fiber, Fiber):
            raise CannotWait(
                "only programs can wait, sleep or start threads: move this into a function "
                "for sim.run, or into a check that takes the argument `log`"
            )
        return fiber

    def sleep(self, seconds: float) -> None:
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        fiber = self.fiber()
        deadline = fiber.process.now() + seconds
        if not fiber.process.counts_turns and self.scheduler.skip_to(deadline):
            return
        fiber.wait(deadline)
        while self.scheduler.now < deadline:
            fiber.wait(deadline)

    def delay_s(self, mean_s: float) -> float:
        """Return a random duration: mostly short, now and then several times `mean_s`."""
        return mean_s * (0.3 - 0.7 * math.log(1.0 - self.chance.random()))

    def log(self, text: str, who: str | None = None) -> None:
        """Add a line to the history, by default in the name of the running process."""
        self.on_log(who or self.process.machine.name, text)

    def refuse(self, what: str) -> NoReturn:
        """Raise NotSimulated, and abort the run even if the program catches the exception."""
        refusal = NotSimulated(what)
        self.on_refusal(refusal)
        raise refusal


kernel: Final = Kernel()
kernel.outside = kernel.process = Process(Machine("scenario", "127.0.3.1"))
