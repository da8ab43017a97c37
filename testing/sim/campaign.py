"""Runs many seeds of a scenario in parallel, and reruns a seed to check its determinism."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Generator, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, replace
from itertools import cycle, zip_longest
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from .plan import Outcome, Plan, Verdict

AHEAD: Final = 4
"""Number of seeds queued for each worker process (`SeedWorker`)."""


class SeedWorker:
    """A worker process that runs `player.py`, which simulates seeds one after another."""

    def __init__(self, plan: Plan) -> None:
        self._folder = TemporaryDirectory(prefix="cute-sim-", ignore_cleanup_errors=True)
        scratch = os.path.join(os.path.realpath(self._folder.name), "seed")
        module = f"{__package__}.player"
        self._process = subprocess.Popen(  # noqa: S603  # this interpreter
            [sys.executable, "-P", "-m", module, json.dumps(asdict(plan)), scratch],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "PYTHONHASHSEED": "0", "TZ": "UTC"},
            process_group=0,  # so that `close` reaches the fork that plays
        )

    def ask(self, seed: int) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # `outcome` reports it
            os.write(self._process.stdin.fileno(), b"%d\n" % seed)

    def outcome(self, seed: int) -> Outcome:
        """Wait for the next outcome from the worker; `seed` must be its oldest pending seed."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            return Outcome(seed, Verdict.ERROR, "the simulator's process has ended")
        return msgspec.convert(json.loads(line), Outcome)

    def close(self) -> None:
        with self._process, suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._folder.cleanup()


def play_seeds(plan: Plan, seeds: Iterable[int], jobs: int) -> Generator[Outcome]:
    """Yield the outcome of each seed, in their order."""
    with ExitStack() as stack:
        players = [stack.enter_context(closing(SeedWorker(plan))) for _ in range(jobs)]
        asked: deque[tuple[SeedWorker, int]] = deque()
        for player, seed in zip(cycle(players), seeds):
            player.ask(seed)
            asked.append((player, seed))
            if len(asked) >= AHEAD * jobs:
                yield SeedWorker.outcome(*asked.popleft())
        while asked:
            yield SeedWorker.outcome(*asked.popleft())


def rerun_to_confirm(plan: Plan, first: Outcome) -> Outcome:
    """Run a seed again in another interpreter; return an ERROR if the two runs differ."""
    (second,) = play_seeds(plan, [first.seed], 1)
    if (second.verdict, second.trace) == (first.verdict, first.trace):
        return first
    pairs = zip_longest(first.history, second.history, fillvalue="(nothing more)")
    parting = next((f"\n{one}\n{other}" for one, other in pairs if one != other), "")
    reason = (
        f"two runs of this seed differ ({first.verdict}, then {second.verdict}): a program "
        "depends on something that is not simulated, such as a file outside its working folder "
        "or the order of a set of functions or classes"
        f"{parting}"
    )
    return replace(first, verdict=Verdict.ERROR, reason=f"{first.reason}\n{reason}".lstrip())
