"""Run a drill (`cute_logger.testing.drill`) with a workload that finishes after the last fault."""

from __future__ import annotations

import asyncio
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from math import inf
from random import Random
from statistics import median

from benchmarks.tools.trial import Trial
from cute_logger.testing import CuteCluster
from cute_logger.testing.drill.drill import Drill, Report
from cute_logger.testing.drill.page import VIOLATIONS_SHOWN, violations_text
from cute_logger.testing.drill.workload import WorkloadFailed

Figures = dict[str, float]
Work = Callable[[list[str], Report, asyncio.Event], Awaitable[Figures]]
"""A workload. It takes the nodes' URLs, the drill's report, and an event that tells it to finish.

It records its appends in `report.seen` for the drill to check, and returns its own measurements.
"""
COUNTED = ("lost", "doubled", "moved")


async def drilled(
    cluster: CuteCluster, work: Work, faults: Iterable[str]
) -> tuple[Report, Figures]:
    """Inject the faults while `work` runs; return the drill's report and the result of `work`."""
    figures: Figures = {}

    async def workload(*_: object) -> None:
        is_over = asyncio.Event()
        working = asyncio.ensure_future(work(cluster.urls, drill.report, is_over))
        try:
            await asyncio.wait([working])
        finally:  # the drill cancels its workload after the last fault, and judges when it is gone
            is_over.set()
            try:
                figures.update(await working)
            except Exception as error:
                traceback.print_exc()
                raise WorkloadFailed(f"{type(error).__name__}: {error}") from error

    drill = Drill(cluster.urls, cluster, workload, Random(), lambda event: print(event.line()))
    return await drill.run(iter(faults), inf), figures


async def note_drill(trial: Trial, name: str, work: Work, faults: Iterable[str]) -> None:
    """Run a drill on a new cluster, and record its measurements and violations in `trial`."""
    with CuteCluster(trial.folder / name) as cluster:
        report, figures = await drilled(cluster, work, faults)
    kinds = Counter(violation.kind for violation in report.violations)
    counts = {kind: kinds.pop(kind, 0) for kind in COUNTED} | {"other": kinds.total()}
    trial.note(name, {"s": report.seconds, **figures, **counts})
    for fault in dict.fromkeys(event.fault for event in report.events):
        gaps = [event.gap_s for event in report.events if event.fault == fault]
        figures = {"times": len(gaps), "median gap s": median(gaps), "longest": max(gaps)}
        trial.note(f"{name}, {fault}", figures)
    trial.expect(report.verdict == "PASS", violations_text(report))
    for kind, text in report.violations[:VIOLATIONS_SHOWN]:
        trial.remark(f"{kind}: {text}")
