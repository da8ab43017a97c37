"""A process that runs seeds: `python -m cute_logger.testing.sim.player PLAN`.

It reads a seed from each line of stdin, and responds with an `Outcome` as a line of JSON. Each seed
runs in a fork, so that all start from the same interpreter state and leave nothing behind.
"""

from __future__ import annotations

import gc
import json
import math
import os
import signal
import sys
import tempfile
import traceback
import warnings
from contextlib import suppress
from dataclasses import asdict, replace
from importlib import import_module
from shutil import rmtree
from typing import Final, NoReturn

from . import applications
from .plan import Outcome, Plan, Verdict
from .system import determinism
from .system.install import block_real_io, install
from .system.kernel import kernel

WARM_UP_S: Final = 3.0
"""Virtual duration of a trial run of seed 0, which finds the libraries that programs import."""

_exit, _handle, _set_timer = os._exit, signal.signal, signal.setitimer  # the real ones


def main() -> None:
    plan, scratch = Plan(**json.loads(sys.argv[1])), sys.argv[2]
    seeds, outcomes = sys.stdin, open(os.dup(1), "wb", buffering=0)  # noqa: SIM115  # until the end
    errors = sys.stderr
    os.dup2(2, 1)  # C code may print
    _handle(signal.SIGINT, signal.SIG_DFL)
    gc.disable()  # the timing of collections would depend on more than the seed
    try:
        _prepare(plan)
        _warm_up(Outcome(**json.loads(_run_in_fork(plan, 0, scratch, WARM_UP_S))))
        for line in seeds:
            outcomes.write(_run_in_fork(plan, int(line), scratch) + b"\n")
    except Exception:
        traceback.print_exc(file=errors)
    _exit(0)  # the libraries' exit hooks expect a real system


def _prepare(plan: Plan) -> None:
    install()
    determinism.reseed(0)
    from . import calls

    calls.install()
    from ...commands.cli.node.start import quick_imports

    with quick_imports():
        from . import nodes, play  # noqa: F401
    gc.disable()
    nodes.install()
    applications.install()
    sys.path.insert(0, os.path.dirname(plan.scenario))
    warnings.simplefilter("ignore", ResourceWarning)


def _warm_up(trial: Outcome) -> None:
    """Import the libraries that seed 0 needed; importing them takes longer than a seed."""
    from importlib.util import find_spec

    from .programs import is_user_code

    applications.prepare(trial.applications, trial.files)
    for name in trial.imported:
        if applications.is_application(name):
            continue
        with suppress(Exception):  # then the seeds meet it, too
            package = find_spec(name.partition(".")[0])
            if package is not None and package.has_location and not is_user_code(package.origin):
                import_module(name)


def _run_in_fork(plan: Plan, seed: int, scratch: str, until_s: float = math.inf) -> bytes:
    """Return the seed's outcome as JSON; the run is stopped at the virtual time `until_s`."""
    os.makedirs(f"{scratch}/files")
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        _run_seed(plan, seed, scratch, writing, until_s)
    os.close(writing)
    with open(reading, "rb") as pipe:
        answer = pipe.read()
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    rmtree(scratch, ignore_errors=True)
    crash = Outcome(seed, Verdict.ERROR, f"the interpreter ended with status {status}")
    return answer or json.dumps(asdict(crash)).encode()


def _run_seed(plan: Plan, seed: int, scratch: str, answer: int, until_s: float) -> NoReturn:
    from .play import STUCK_S, SeedRun

    imported: list[str] = []

    def report(outcome: Outcome) -> NoReturn:
        outcome = replace(
            outcome,
            imported=imported,
            applications=sorted(applications.packages),
            files=applications.loaded_files,
        )
        with open(answer, "w", encoding="ascii") as pipe:
            pipe.write(json.dumps(asdict(outcome)))
        _exit(0)

    try:
        os.chdir(f"{scratch}/files")
        tempfile.tempdir = os.getcwd()
        determinism.reseed(seed)
        block_real_io(imported)
        play = SeedRun(plan, seed, report)
        _handle(signal.SIGALRM, play.check_progress)
        _set_timer(signal.ITIMER_REAL, STUCK_S, STUCK_S)
        kernel.scheduler.at(until_s, lambda: report(Outcome(seed, Verdict.VACUOUS)))
        play.run()
    except BaseException:
        report(Outcome(seed, Verdict.ERROR, f"the simulator failed:\n{traceback.format_exc()}"))


if __name__ == "__main__":
    main()
