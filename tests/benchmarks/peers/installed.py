"""Find the compared systems that are installed, and their load generators."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from benchmarks import peers
from benchmarks.peers import go_worker
from benchmarks.tools import report
from benchmarks.tools.systems import System

BUILT = report.BUILD / "go"
Workers = dict[System, list[Sequence[str]]]
"""The commands of each system's load generators, one for each client library."""


def installed(names: Iterable[str]) -> tuple[Workers, dict[str, str]]:
    """Return the available systems, and the reason for each missing system or client."""
    found: Workers = {}
    missing = {}
    for name in names:
        try:
            module = peers.load(name)
            reason = module.why_not()
        except ImportError as error:
            reason = f"its client is not installed: {error}"
        if reason:
            missing[name] = reason
            continue
        system = module.System()
        found[system] = [system.worker]
        reason = go_worker.why_not(name)
        try:
            if reason is None:
                found[system].append([str(go_worker.built(name, BUILT))])
        except OSError as error:
            reason = str(error)
        if reason:
            missing[f"{name} by a Go client"] = reason
    return found, missing
