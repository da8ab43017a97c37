"""The pytest plugin that selects the simulated tests, and has the server run them."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import pytest

from ..extent import IS_WHOLE
from ..seeds import IS_SEED_GIVEN, SEED
from ..suites import QUICK_SUITES, TESTS, is_real_by_default
from . import REAL_S_MAX, VARIABLE
from .messages import Restart, Result, Run, receive, send

SESSION_VARIABLES: Final = ("PYTEST_", "TEST_PORT_RANGE")
"""Beginnings of the variables that tell workers and runs apart; no schedule may depend on them."""


class Server:
    """The process of `server.py`, which starts with the first simulated test."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._environment = _server_environment()  # before any test has changed it
        self._process: subprocess.Popen[bytes] | None = None
        self._folder: Path | None = None
        self._file: Path | None = None
        """The file whose tests have run in the server's present interpreter."""

    def has_run_file_of(self, test: pytest.Item) -> bool:
        return self._file == test.path

    def run(self, test: pytest.Item, schedule: int) -> Result:
        """Run a test, in a fresh interpreter unless the last one has passed in the same file."""
        try:
            if self._process is None:
                self._start()
            if self._file not in (None, test.path):
                self._ask(Restart())
            result = self._ask(Run(str(test.path), test.nodeid, schedule))
        except BaseException:  # after Ctrl-C or a timeout, the response would answer the next test
            self._kill()
            raise
        self._file = None if result.is_last else test.path
        return result

    def close(self) -> None:
        """Stop the process, and remove its folder unless a failed test has left files there."""
        if self._process is not None:
            self._process.communicate()  # it exits at the end of its input
        if self._folder is not None and not any(self._folder.glob("failed-*")):
            shutil.rmtree(self._folder)

    def _start(self) -> None:
        self._folder = self._folder or Path(tempfile.mkdtemp(prefix="simulated-"))
        option = self._config.option
        options = [f"--tb={option.tbstyle}", f"--verbosity={option.verbose}"]
        if getattr(option, "suite", None) in QUICK_SUITES:
            options.append("--require-packages")
        with open(self._folder / "server.log", "wb") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", f"{__package__}.server", self._folder, *options],
                cwd=self._config.rootpath,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def _ask(self, request: Run | Restart) -> Result:
        send(self._process.stdin, request)
        result = receive(self._process.stdout, Result)
        if result is None:
            log = (self._folder / "server.log").read_text(errors="replace")
            pytest.fail(f"the simulation's server has exited:\n{log}", pytrace=False)
        return result

    def _kill(self) -> None:
        process, self._process, self._file = self._process, None, None
        if process is not None:
            with process:
                process.kill()


SERVER: Final = pytest.StashKey[Server]()


class SimulatedTest(pytest.Item):
    """Takes a test's place in this session. Its fixtures run in the server, as part of the call."""

    def __init__(self, *, original: pytest.Item, **options: Any) -> None:
        super().__init__(**options)
        self._original = original

    def runtest(self) -> None:
        server, option = self.config.stash[SERVER], self.config.option
        for schedule in range(option.schedule, option.schedule + option.schedules):
            is_alone = not server.has_run_file_of(self)
            result = server.run(self, schedule)
            has_other_schedules = result.steps > 1
            if result.outcome != "passed" or not has_other_schedules:
                break
        self.user_properties.append(("course", f"{result.steps} steps in {result.virtual_s:.6f} s"))
        for title, text in result.sections:
            self.add_report_section("call", title.removesuffix(" call"), text)
        match result.outcome:
            case "failed":
                repeats_alone = is_alone or server.run(self, schedule).outcome == "failed"
                advice = self._advice(schedule, repeats_alone=repeats_alone)
                pytest.fail(f"{result.text}\n\n{advice}", pytrace=False)
            case "skipped":
                pytest.skip(result.text)
            case "xfailed":
                pytest.xfail(result.text)

    def reportinfo(self) -> tuple[os.PathLike[str] | str, int | None, str]:
        return self._original.reportinfo()

    def _advice(self, schedule: int, *, repeats_alone: bool) -> str:
        """Return the sentence with the command that repeats a failure."""
        if repeats_alone:
            return f"To repeat this: {_command(self.nodeid, f'--schedule={schedule}')}"
        option = self.config.option
        words = [self.nodeid.partition("::")[0], f"--suite={option.suite}"]
        words += [f"--schedule={option.schedule}", f"--schedules={option.schedules}"]
        return f"It fails only after its file's earlier tests. To repeat this: {_command(*words)}"


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("simulation").addoption
    add(
        "--real",
        action="store_true",
        default=sys.platform != "linux",
        help="run all tests on the real operating system; the default outside Linux",
    )
    add("--schedule", type=int, default=0, metavar="N", help="the first schedule; default: 0")
    add(
        "--schedules",
        type=int,
        default=1,
        metavar="N",
        help="run each simulated test with N schedules, or until one fails",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.schedules < 1:
        raise pytest.UsageError(f"--schedules: expected at least 1, got {config.option.schedules}")
    server = config.stash[SERVER] = Server(config)
    config.add_cleanup(server.close)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give every real test the marker, so that `-m "not real"` selects the simulated ones."""
    if is_real_by_default(item.path) or item.get_closest_marker("interpreter"):
        item.add_marker("real")


@pytest.hookimpl(wrapper=True, tryfirst=True)  # after all selections, which need the markers
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None]:
    yield
    if not config.option.real:
        items[:] = map(_simulated_unless_real, items)


def _simulated_unless_real(item: pytest.Item) -> pytest.Item:
    if item.get_closest_marker("real"):
        return item
    test = SimulatedTest.from_parent(item.parent, name=item.name, original=item)
    # The server ends a run that hangs, with a better report. This limit is for its own hangs.
    runs_max = item.config.option.schedules + 1
    test.add_marker(pytest.mark.timeout(runs_max * 2 * REAL_S_MAX))
    return test


def _command(*arguments: str) -> str:
    variables = ["TEST_ALL=1"] if IS_WHOLE else []
    if IS_SEED_GIVEN:
        variables.append(f"TEST_SEED={SEED}")
    return " ".join([*variables, shlex.join([".venv/bin/pytest", *arguments])])


def _server_environment() -> dict[str, str]:
    kept = {
        name: text for name, text in os.environ.items() if not name.startswith(SESSION_VARIABLES)
    }
    paths = filter(None, [str(TESTS), os.environ.get("PYTHONPATH")])
    return kept | {
        VARIABLE: "1",
        "PYTHONHASHSEED": str(SEED % 2**32),
        "PYTHONPATH": os.pathsep.join(paths),
    }
