"""`Sim`, the object with which a scenario describes its programs and what must hold."""

from __future__ import annotations

import asyncio
import inspect
import os
import runpy
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from .nodes import Cluster
from .plan import Plan
from .programs import Observer, Program, call
from .system import tcp
from .system.kernel import kernel

PROGRAMS_MAX: Final = 250
OUTSIDE_S: Final = 0.003
"""Typical one-way latency to an external service called through `Sim.outside`."""


@dataclass(frozen=True, slots=True)
class Check:
    function: Callable[..., object]
    takes_log: bool

    @classmethod
    def of(cls, function: Callable[..., object]) -> Check:
        """Wrap `function` as a check; raise TypeError unless it takes a client or nothing."""
        if not callable(function):
            raise TypeError(f"a check must be a function, got {function!r}")
        parameters = inspect.signature(function).parameters.values()
        needed = [each for each in parameters if each.default is each.empty]
        if len(needed) > 1:
            raise TypeError(
                f"a check must take a client or nothing, got {inspect.signature(function)}"
            )
        return cls(function, takes_log=bool(needed))

    @property
    def is_async(self) -> bool:
        return inspect.iscoroutinefunction(self.function)

    @property
    def name(self) -> str:
        name: str = getattr(self.function, "__name__", "<lambda>")
        return "a check" if name == "<lambda>" else name


class Sim:
    """The argument of a scenario's `simulate(sim)`, which is called once for each seed.

    The scenario's own variables are outside of all programs, and survive their crashes.

    `urls` lists the base URLs of the three nodes, `seed` is the seed that is being played,
    `faults` lists the faults that may happen, and `seconds` the virtual time in which they begin.
    `simulate` may change `faults` for its seed.
    """

    def __init__(self, observer: Observer, plan: Plan, seed: int, cluster: Cluster) -> None:
        self.seed = seed
        self.seconds = plan.seconds
        self.faults = list(plan.faults)
        self.urls = list(cluster.urls)
        self._cluster = cluster
        self._observer = observer
        self._folder = os.path.dirname(plan.scenario)
        self._programs: list[Program] = []
        self._always: list[Check] = []
        self._eventually: list[Check] = []

    @property
    def is_replaced(self) -> bool:
        """True once the fault `restore` or `make-anew` has replaced the cluster."""
        return self._cluster.is_replaced

    def require_tokens(self) -> str:
        """Make the nodes require access tokens; return the root token, which checks use too."""
        if kernel.process is not kernel.outside:
            raise RuntimeError("call require_tokens in simulate(sim), before the nodes start")
        return self._cluster.require_tokens()

    def run(
        self,
        name: str,
        function: Callable[..., object],
        *args: object,
        copies: int = 1,
        crashes: bool = True,
    ) -> None:
        """Run `function(*args)`, which may be an `async def`, in a simulated process.

        A process that is killed or raises is started again; one that returns is not. With
        `crashes=False` no fault kills or pauses it. `name` is also its machine's host name; several
        copies are `name-1`, `name-2` and so on.
        """
        if not callable(function):
            raise TypeError(f"sim.run: expected a function and its arguments, got {function!r}")
        self._add(name, partial(call, function, *args), None, copies, crashes)

    def program(
        self,
        name: str,
        file: str | os.PathLike[str],
        *args: object,
        copies: int = 1,
        crashes: bool = True,
    ) -> None:
        """Run `python FILE ARGS…` in a simulated process; otherwise like `run`.

        `file` is relative to the scenario's folder; "-m" runs the module that `args` begin with.
        Each process imports your own modules for itself.
        """
        argv = [os.fspath(file), *map(str, args)]
        if file == "-m" and args:
            del argv[0]
            main = partial(runpy.run_module, argv[0], run_name="__main__", alter_sys=True)
        else:
            argv[0] = os.path.join(self._folder, file)
            if not os.path.isfile(argv[0]):
                raise FileNotFoundError(f"sim.program: file not found: {argv[0]}")
            if (folder := os.path.dirname(argv[0])) not in sys.path:
                sys.path.insert(0, folder)
            main = partial(runpy.run_path, argv[0], run_name="__main__")
        self._add(name, main, argv, copies, crashes)

    def always(self, check: Callable[..., object]) -> None:
        """Fail the seed as soon as `check` raises or returns False.

        A plain function without arguments is called whenever a program has run. One that takes
        `log` gets a `Client`, or an `AsyncClient` if it is an `async def`, twice a second.
        """
        self._always.append(Check.of(check))

    def eventually(self, check: Callable[..., object]) -> None:
        """Fail the seed unless `check` passes once the faults have ended and work has settled.

        It takes `log` or nothing, and fails by raising or returning False, as for `always`.
        """
        self._eventually.append(Check.of(check))

    def note(self, text: object) -> None:
        """Add a line to the history, in the name of the calling program."""
        kernel.process.on_output(str(text))

    def outside[T](self, act: Callable[[], T]) -> Any:
        """Return `act()`, called as if by a remote service: the caller may die before or after.

        Await the result in an `async def`.
        """
        if asyncio._get_running_loop() is not None:
            return _outside(act)
        kernel.sleep(kernel.delay_s(OUTSIDE_S))
        result = _run_action(act)
        kernel.sleep(kernel.delay_s(OUTSIDE_S))
        return result

    def _add(
        self,
        name: str,
        main: Callable[[], object],
        argv: list[str] | None,
        copies: int,
        crashes: bool,
    ) -> None:
        if kernel.process is not kernel.outside:
            raise RuntimeError("programs must be declared in simulate(sim), not by other programs")
        if not isinstance(name, str):
            raise TypeError(f"expected a program name as the first argument, got {name!r}")
        if not 1 <= copies <= PROGRAMS_MAX - len(self._programs):
            raise ValueError(
                f"copies: expected at least 1, and at most {PROGRAMS_MAX} in total, got {copies}"
            )
        for label in [name] if copies == 1 else [f"{name}-{n + 1}" for n in range(copies)]:
            if label.lower() in tcp.machines:
                raise ValueError(f"the name {label} is taken")
            number = len(self._programs) + 1
            program = Program(self._observer, label, number, main, argv=argv, crashes=crashes)
            self._programs.append(program)


def _run_action[T](act: Callable[[], T]) -> T:
    kernel.process.before_step("calls sim.outside")
    kernel.process.on_effect()
    return act()


async def _outside[T](act: Callable[[], T]) -> T:
    await asyncio.sleep(kernel.delay_s(OUTSIDE_S))
    result = _run_action(act)
    await asyncio.sleep(kernel.delay_s(OUTSIDE_S))
    return result
