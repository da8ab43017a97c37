"""A drill of a site failover: the first site is lost, the second takes over, the first returns."""

from __future__ import annotations

from benchmarks.tools.trial import Trial
from support.lost_site import Story
from support.runbooks import Runbook
from support.two_sites import two_sites

TAKE_OVER_S, WAY_BACK_S = 60.0, 2.0
"""The longest allowed gaps in appends, for the site failover and for the failback."""
METRIC_OFF_S = 0.5


async def second_site(
    trial: Trial,
    round_trip_ms: float = 200.0,
    mib: int = 256,
    steady_s: float = 10.0,
    cut_s: float = 180.0,
) -> None:
    """Follow the runbook through a partition, the loss of a site, the failover and the failback.

    Hosts are network namespaces, the link between the sites delays each packet, and a client at the
    first site appends throughout. The link fails a second before the site does, so some
    acknowledged records are lost. Each of those must be recoverable from the old data folders, and
    none may be stored twice. In one run the first site returns with its data; in a second, with a
    shorter partition, it returns empty. Needs root.
    """
    for row, has_disks in (("keeps its data", True), ("begins empty", False)):
        folder = trial.folder / row.replace(" ", "-")
        folder.mkdir()
        async with two_sites(folder, round_trip_ms / 1000) as sites:
            story = Story(sites, Runbook("site-lost", sites.cluster))
            cut = cut_s if has_disks else min(cut_s, 7.0)
            await story.play(mib=mib, steady_s=steady_s, cut_s=cut, has_disks=has_disks)
        told = story.figures
        for name, figure in told.items():
            trial.note(name, {row: figure})
        off_s = abs(told["lost, s"] - told["the metric had said, s"])
        trial.expect(off_s <= METRIC_OFF_S, f"the metric was {off_s:.1f} s off")
        trial.expect(told["gap at the take-over, s"] <= TAKE_OVER_S, "the take-over was slow")
        trial.expect(told["gap on the way back, s"] <= WAY_BACK_S, "the way back stopped appends")
        trial.expect(not told["acknowledged by the old site on its return"], "the fence came late")
        mib_max = (0.25 if has_disks else 1.5) * mib
        trial.expect(told["MiB over the line"] <= mib_max, f"too much crossed the line: {row}")
