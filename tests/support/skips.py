"""Tests that cannot run: they are skipped on a laptop, and fail in CI unless they are excused.

A test requires a program with `needs_programs` or `require_programs`, and `.ci/run` installs it.
This module is also the pytest plugin that turns skips into failures.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Generator
from typing import Final, TypeAlias

import pytest

from .programs import MISSING, why_missing
from .releases import NO_HISTORY

Report: TypeAlias = pytest.TestReport | pytest.CollectReport

EXCUSES: Final = {
    f"{MISSING}(etcd|kube-apiserver)": "a Kubernetes API server is too costly for every run",
    NO_HISTORY: "the checkout is shallow, or has no .git",
    ".* for this Python": "it is not installed for all users",
    ".* needs? root": "the user is not root",
    "cannot mount a tmpfs|no (ext4|network namespaces) .*": "the kernel or container forbids it",
    "this kernel has no .*|strace could not attach .*": "the kernel or container forbids it",
    "this journalctl .*|the disk has more free space .*": "the case cannot arise on this machine",
}
"""The skips that CI accepts: regular expressions for the whole reason, each with its excuse."""
FROM_MICROMAMBA: Final = ("helm", "kubectl")
"""Programs that `.ci/run` installs with micromamba. All others come from apt-get."""


def needs_programs(*programs: str) -> pytest.MarkDecorator:
    """Return a marker that skips a test unless all these programs are installed."""
    reason = why_missing(*programs)
    return pytest.mark.skipif(reason is not None, reason=reason or "")


def require_programs(*programs: str) -> None:
    """Skip the current test unless all these programs are installed."""
    if reason := why_missing(*programs):
        pytest.skip(reason)


def excuse_for(
    reason: str, unusable_installers: Collection[str], unavailable_programs: Collection[str] = ()
) -> str | None:
    """Return why CI accepts a skip with this reason; None if it does not."""
    for pattern, excuse in EXCUSES.items():
        if re.fullmatch(pattern, reason, re.DOTALL):
            return excuse
    if reason.startswith(MISSING):
        program = reason.removeprefix(MISSING)
        if program in unavailable_programs:
            return "its package is unavailable on this system, or conflicts with an installed one"
        installer = "micromamba" if program in FROM_MICROMAMBA else "apt-get"
        if installer in unusable_installers:
            return f"this run cannot use {installer}"
    return None


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail the tests that cannot run here")
    parser.addoption(
        "--excused-skips",
        metavar="FILE",
        help="like --no-skips, but accept the skips that CI excuses, and append them to FILE",
    )
    parser.addoption(
        "--without-installer",
        action="append",
        default=[],
        choices=("apt-get", "micromamba"),
        help="with --excused-skips, also excuse the programs that this installer provides",
    )
    parser.addoption(
        "--without-package",
        action="append",
        default=[],
        metavar="PROGRAM",
        help="with --excused-skips, also excuse this program, which the system cannot install",
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)  # sees the report after pytest has handled `xfail`
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    return _judge((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Report, Report]:
    """Cover the files that skip themselves while they are imported."""
    return _judge((yield), collector.config)


def _judge(report: Report, config: pytest.Config) -> Report:
    """Record an excused skip, or turn a skip into a failure, as the options demand."""
    if not report.skipped or hasattr(report, "wasxfail"):
        return report
    reason = report.longrepr[2].removeprefix("Skipped: ")
    excused = config.getoption("excused_skips")
    excuse = excuse_for(reason, config.option.without_installer, config.option.without_package)
    if excused and excuse:
        with open(excused, "a") as file:
            file.write(f"{report.fspath}: {reason.splitlines()[0]} ({excuse})\n")
    elif excused or config.getoption("no_skips"):
        report.outcome, report.longrepr = "failed", f"not run: {reason}"
    return report
