"""Plays one seed of a scenario, in an interpreter that is thrown away afterwards."""

from __future__ import annotations

import inspect
import os
import re
import sys
import traceback
from collections import deque
from collections.abc import Callable
from importlib.util import module_from_spec, spec_from_file_location
from random import Random
from types import FrameType, ModuleType
from typing import Final, NoReturn

from .checker import Checker, describe_error, failure_reason
from .faults import Faults
from .nodes import Cluster
from .ownership import watch_clients
from .patches import repeating_patches
from .plan import FAULTS, Outcome, Plan, Verdict
from .programs import ProgramProcess, is_user_code, user_code_line, user_modules
from .scenario import Check, Sim
from .system import tcp
from .system.kernel import CannotWait, NotSimulated, Process, kernel

LINES_MAX: Final = 20_000
"""Maximum lines of history kept; older lines are dropped."""
LINE_CHARS_MAX: Final = 1_000
WARNINGS_MAX: Final = 10
START_S: Final = 30.0
"""Virtual time within which the cluster must be ready; faults begin only afterwards."""
OVERTIME_S: Final = 600.0
"""Virtual time after the faults at which checks that have not returned count as hanging."""
STUCK_S: Final = 60
"""Real time without a step after which the running code counts as stuck."""
_ADDRESS: Final = re.compile(r"0x[0-9a-f]{8,}")


class SeedRun:
    """One run of one seed: the cluster, the scenario's programs, the faults and the history.

    A run ends by calling `report` with its outcome, which does not return.
    """

    def __init__(self, plan: Plan, seed: int, report: Callable[[Outcome], NoReturn]) -> None:
        """Prepare the run. `report` takes the outcome, in any thread, and must not return."""
        self.scenario_modules: dict[str, ModuleType] = {}
        self._plan = plan
        self._seed = seed
        self._report = report
        self._scratch = os.path.dirname(os.getcwd())
        self._history: deque[str] = deque(maxlen=LINES_MAX)
        self._cluster = Cluster(self._on_node_failure)
        self._sim = Sim(self, plan, seed, self._cluster)
        self._faults = Faults(self._cluster, self._sim._programs, Random(seed))
        self._checks = Process(tcp.add_machine("checks", "127.0.3.3"))
        self._instant_checks: list[Check] = []
        self._warnings: list[str] = []
        self._module_count = 0
        """The size of `sys.modules` after the last turn of a program."""
        self._has_met_fault = False
        self._records = 0
        self._steps_seen = -1

    def run(self) -> NoReturn:
        kernel.on_log = self._log
        kernel.on_refusal = lambda refusal: self._on_unsimulated_call(str(refusal))
        os.environ.pop("CUTE_TOKEN", None)  # a real cluster's; its length alone would alter packets
        os.environ["CUTE_SERVER"] = ",".join(self._cluster.urls)
        watch_clients(self._warn)
        with repeating_patches():
            self._load()
        scheduler = kernel.scheduler
        for node in self._cluster.nodes:
            scheduler.after(kernel.chance.uniform(0.0, 0.3), node.start)
        while not self._cluster.is_healthy():
            if scheduler.now > START_S:
                self._on_node_failure("the cluster did not start")
            scheduler.run_until(scheduler.now + 0.1)
        for program in self._sim._programs:
            scheduler.after(kernel.chance.uniform(0.0, 0.5), program.start)
        self._faults.begin(self._sim.faults, self._plan.seconds)
        self._checks.spawn(self._run_checks)
        end = scheduler.now + self._plan.seconds + OVERTIME_S
        while scheduler.now < end:
            scheduler.run_until(scheduler.now + 0.5)
            self._records = max(self._records, self._cluster.records())  # streams may be deleted
        self._end(Verdict.FAIL, "a check did not return")

    def _load(self) -> None:
        path, sim = self._plan.scenario, self._sim
        name = os.path.splitext(os.path.basename(path))[0]
        spec = spec_from_file_location(name, path)
        if spec is None or spec.loader is None:
            self._end(Verdict.ERROR, f"{path} is not a Python file")
        module = module_from_spec(spec)
        sys.modules.setdefault(name, module)
        try:
            spec.loader.exec_module(module)
            if not callable(getattr(module, "simulate", None)):
                self._end(Verdict.ERROR, f"{path} has no function simulate(sim)")
            if inspect.iscoroutinefunction(module.simulate):
                self._end(
                    Verdict.ERROR, "simulate(sim) must not be async: use sim.run for coroutines"
                )
            module.simulate(sim)
        except (Exception, SystemExit) as error:
            self._end(
                Verdict.ERROR, f"the scenario fails{user_code_line(error)}: {describe_error(error)}"
            )
        if unknown := [each for each in sim.faults if each not in FAULTS]:
            self._end(
                Verdict.ERROR,
                f"sim.faults: expected one of {', '.join(FAULTS)}, got {unknown[0]!r}",
            )
        if not sim._programs:
            self._end(Verdict.ERROR, "the scenario has no program: call sim.run or sim.program")
        if not sim._always and not sim._eventually:
            self._end(Verdict.VACUOUS, "nothing is checked: call sim.eventually or sim.always")
        self.scenario_modules = user_modules()
        self._instant_checks = [
            check for check in sim._always if not (check.takes_log or check.is_async)
        ]

    def _run_checks(self) -> None:
        sim = self._sim
        checker = Checker(self._cluster, sim._programs, sim._always, sim._eventually, self._warn)
        try:
            failure = checker.run(lambda: self._faults.have_ended)
        except NotSimulated as refusal:
            self._end(Verdict.ERROR, f"a check{user_code_line(refusal)}: {refusal}")
        notes = [program.describe_recent_error() for program in sim._programs]
        errors = "".join(f"\n{note}" for note in notes if note)
        if failure is not None:
            self._end(Verdict.FAIL, failure + errors)
        if not max(self._records, self._cluster.records()):
            self._end(Verdict.VACUOUS, "no program appended a record" + errors)
        self._end(Verdict.PASS, "")

    # ---- what programs and nodes report

    def before_turn(self) -> None:
        if len(sys.modules) != self._module_count:  # a check may have imported the application
            self.scenario_modules = user_modules()

    def after_turn(self) -> None:
        self._module_count = len(sys.modules)
        for check in self._instant_checks:
            try:
                if check.function() is False:
                    self._end(Verdict.FAIL, failure_reason(check, None))
            except CannotWait:
                pass  # as for a database that a program has locked: the checker can wait
            except Exception as error:
                self._end(Verdict.FAIL, failure_reason(check, error))

    def on_error(self, who: str, error: BaseException) -> None:
        verdict = Verdict.ERROR if isinstance(error, NotSimulated) else Verdict.FAIL
        self._end(verdict, f"{who}{user_code_line(error)}: {describe_error(error)}")

    def _warn(self, text: str) -> None:
        if text not in self._warnings and len(self._warnings) < WARNINGS_MAX:
            self._warnings.append(text)

    def _on_node_failure(self, what: str) -> NoReturn:
        self._end(Verdict.FAIL, f"a bug in Cute Logger, please report it: {what}")

    def _on_unsimulated_call(self, what: str, frame: FrameType | None = None) -> NoReturn:
        frames = [each for each in traceback.extract_stack(frame) if is_user_code(each.filename)]
        at = f" at {os.path.basename(frames[-1].filename)}:{frames[-1].lineno}" if frames else ""
        self._end(Verdict.ERROR, f"{kernel.process.machine.name}{at}: {what}")

    def check_progress(self, _: int, frame: FrameType | None) -> None:
        """Handle the real-time alarm: end the run if no step ran since the previous alarm."""
        if self._steps_seen == kernel.scheduler.steps:
            self._on_unsimulated_call(
                f"has not waited for {STUCK_S} s of real time, so nothing else can run: "
                "sleep in loops, and do not block in C libraries",
                frame,
            )
        self._steps_seen = kernel.scheduler.steps

    def _log(self, who: str, text: str) -> None:
        text = text.replace(self._scratch, "…")[:LINE_CHARS_MAX]
        self._has_met_fault |= self._faults.count > 0 and isinstance(kernel.process, ProgramProcess)
        # An address in a `repr` differs from run to run, and decides nothing.
        kernel.trace.add(f"{who} {_ADDRESS.sub('', text)}")
        self._history.append(f"{kernel.scheduler.now:8.3f}  {who:<10}  {text}")

    def _end(self, verdict: Verdict, reason: str) -> NoReturn:
        self._report(
            Outcome(
                self._seed,
                verdict,
                reason.replace(self._scratch, "…"),
                kernel.trace.hexdigest(),
                list(self._history),
                kernel.scheduler.now,
                self._faults.count,
                max(self._records, self._cluster.records()),
                warnings=self._warnings,
                has_missed_faults=bool(self._sim.faults) and not self._has_met_fault,
            )
        )
