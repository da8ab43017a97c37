"""A pytest plugin that replaces the run of the tests with one run for each mutant."""

from __future__ import annotations

import importlib
import json
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from types import FrameType
from typing import TextIO

import pytest

from campaigns.sweep.forks import Fork, Result, run_forked
from campaigns.sweep.mutants import Function, LoadedFunctions, Mutant, real_path
from support.leftovers import Leftovers

BASELINE_LIMIT_S = 1200
SLOWDOWN_MAX = 4
"""A test's limits with a mutant are this multiple of its times without one, plus a margin."""
CPU_MARGIN_S = 1.5


@dataclass(frozen=True)
class Baseline:
    """One test's run without a mutant."""

    test: pytest.Item
    lines: set[tuple[str, int]]
    cpu_s: float
    wall_s: float


class LineRecorder:
    """Records the lines of some files that any thread executes."""

    def __init__(self, files: set[str]) -> None:
        self.lines: set[tuple[str, int]] = set()
        self._files = files

    def on_call(self, frame: FrameType, event: str, argument: object) -> Callable | None:
        return self._on_line if real_path(frame.f_code.co_filename) in self._files else None

    def _on_line(self, frame: FrameType, event: str, argument: object) -> Callable:
        self.lines.add((real_path(frame.f_code.co_filename), frame.f_lineno))
        return self._on_line


class SharedFixtures:
    """Measures the fixtures that outlive a test. With a mutant, any of their users may be first."""

    def __init__(self) -> None:
        self.cpu_s: dict[str, float] = defaultdict(float)
        self.wall_s: dict[str, float] = defaultdict(float)

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(
        self, fixturedef: pytest.FixtureDef
    ) -> Generator[None, object, object]:
        cpu_start, wall_start = time.process_time(), time.perf_counter()
        value = yield
        if fixturedef.scope != "function":
            name = fixturedef.argname
            self.cpu_s[name] = max(self.cpu_s[name], time.process_time() - cpu_start)
            self.wall_s[name] = max(self.wall_s[name], time.perf_counter() - wall_start)
        return value


class Trials:
    def __init__(self, mutants: list[Mutant], results: TextIO, wall_margin_s: float) -> None:
        self.noticed = 0
        self._mutants = mutants
        self._results = results
        self._wall_margin_s = wall_margin_s
        self._paths = {mutant.path for mutant in mutants}
        self._detections: dict[Function, Counter[str]] = defaultdict(Counter)

    def pytest_sessionstart(self, session: pytest.Session) -> None:
        """Skip the search for open sockets, which takes longer than a small test."""
        for plugin in session.config.pluginmanager.get_plugins():
            if isinstance(plugin, Leftovers):
                session.config.pluginmanager.unregister(plugin)

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Drop the runs of `broken_by` with an injected bug: their failure detects no mutant."""
        items[:] = [item for item in items if not _has_injected_bug(item)]

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed or not session.items:
            pytest.exit("expected tests, got none or an error in their collection", returncode=2)
        baselines = self._measure(session)
        functions = LoadedFunctions()
        print(f"{len(baselines)} tests pass; trying {len(self._mutants)} mutants", flush=True)
        for mutant in self._mutants:
            reaching = self._tests_for(mutant, baselines)
            result = {}
            if reaching:
                result = run_forked(session.config, partial(self._try, functions, mutant, reaching))
            self._record(mutant, result, len(reaching))
        return True

    def _measure(self, session: pytest.Session) -> list[Baseline]:
        result = run_forked(session.config, partial(self._trace, session.items))
        if "failure" in result:
            reason = f"without a mutant, {result['test']} {result['failure']}"
            pytest.exit(f"{reason}\n{result.get('details', '')}", returncode=2)
        # A module that a test imports late must be loaded for its functions to be replaced.
        for module in result["modules"]:
            if module not in sys.modules:
                with suppress(ImportError):
                    importlib.import_module(module)
        return [
            Baseline(test, set(map(tuple, lines)), cpu_s, wall_s)
            for test, (lines, cpu_s, wall_s) in zip(session.items, result["runs"], strict=True)
        ]

    def _trace(self, tests: list[pytest.Item], fork: Fork) -> Result:
        functions = LoadedFunctions()
        for path in self._paths:
            functions.recompile(path)
        recorder = LineRecorder(set(map(str, self._paths)))
        threading.settrace(recorder.on_call)
        shared = SharedFixtures()
        tests[0].config.pluginmanager.register(shared)
        runs = []
        for test, following in zip_longest(tests, tests[1:]):
            recorder.lines = set()
            cpu_start, wall_start = time.process_time(), time.perf_counter()
            sys.settrace(recorder.on_call)
            fork.run_test(test, following, BASELINE_LIMIT_S, BASELINE_LIMIT_S)
            sys.settrace(None)
            cpu_s = time.process_time() - cpu_start
            wall_s = time.perf_counter() - wall_start
            for name in getattr(test, "fixturenames", ()):
                cpu_s += shared.cpu_s[name]
                wall_s += shared.wall_s[name]
            runs.append((list(recorder.lines), cpu_s, wall_s))
        return {"runs": runs, "modules": list(sys.modules)}

    def _tests_for(self, mutant: Mutant, baselines: list[Baseline]) -> list[Baseline]:
        """Return the tests that reach a mutant: first those that noticed its neighbors."""
        detections = self._detections[mutant.function]
        lines = mutant.lines
        reaching = [baseline for baseline in baselines if baseline.lines & lines]
        return sorted(reaching, key=lambda run: (-detections[run.test.nodeid], run.cpu_s))

    def _try(
        self, functions: LoadedFunctions, mutant: Mutant, baselines: list[Baseline], fork: Fork
    ) -> Result:
        functions.mutate(mutant)
        tests = [baseline.test for baseline in baselines]
        for baseline, following in zip_longest(baselines, tests[1:]):
            cpu_s = SLOWDOWN_MAX * baseline.cpu_s + CPU_MARGIN_S
            wall_s = SLOWDOWN_MAX * baseline.wall_s + self._wall_margin_s
            fork.run_test(baseline.test, following, cpu_s, wall_s)
        return {}

    def _record(self, mutant: Mutant, result: Result, test_count: int) -> None:
        if result:
            self.noticed += 1
            self._detections[mutant.function][result["test"]] += 1
        else:
            print(f"{mutant.name} ({test_count} tests reach it)", flush=True)
        row = {"mutant": mutant.name, "test": result.get("test"), "failure": result.get("failure")}
        print(json.dumps(row), file=self._results, flush=True)


def _has_injected_bug(test: pytest.Item) -> bool:
    return hasattr(test, "callspec") and test.callspec.params.get("has_bug", False)
