"""Check that alerts name the incidents of applications, and no healthy group.

    python -m campaigns.applications [--minute 2]

Needs `prometheus`. Prints each alert as it begins and ends. If a check fails, it exits with 1, and
keeps the nodes' logs and Prometheus's data.
All times are minutes of the rules, each of which lasts `--minute` seconds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import re
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from benchmarks.tools.report import BUILD
from cute_logger.testing.cluster import ProcessCluster
from support.alerts import RULES
from support.processes import PATIENT

from .incidents import REFUSED, STUCK, expected_alerts
from .programs import Programs
from .prometheus import Prometheus, running

HEALTHY_MINUTES = 140
"""Time before the incidents. The rules know a group as continuous after two hours."""
INCIDENT_MINUTES = 90
FAILOVER_MINUTES = (-60, 28, 78)
"""Leader kills, from the incidents' start: while all is well, while alerts are pending or
firing, and after records were lost."""


class Watch:
    """Collects the alerts that fire, and what is wrong with them."""

    def __init__(self, prometheus: Prometheus) -> None:
        self._prometheus = prometheus
        self._incidents_at = time.monotonic() + HEALTHY_MINUTES * prometheus.minute_s
        self._firing: set[tuple[str, str]] = set()
        self._fired: set[tuple[str, str]] = set()
        self._faults: set[str] = set()
        self._has_gap = False

    @property
    def minute(self) -> float:
        """Time since the incidents' start; negative before it."""
        return (time.monotonic() - self._incidents_at) / self._prometheus.minute_s

    def report(self, event: str) -> None:
        print(f"{self.minute:4.0f}  {event}", flush=True)

    async def until(self, minute: float) -> None:
        while self.minute < minute:
            await asyncio.sleep(self._prometheus.minute_s)
            await asyncio.to_thread(self._poll)

    def _poll(self) -> None:
        firing = {
            (labels["alertname"], labels.get("group") or labels.get("stream", "the cluster"))
            for labels, _ in self._prometheus.query('ALERTS{alertstate="firing"}')
        }
        for alert, name in sorted(firing - self._firing):
            self.report(f"{alert} names {name}")
            if self.minute < 0 or (alert, name) not in expected_alerts():
                self._faults.add(f"false alarm: {alert} for {name}")
        for alert, name in sorted(self._firing - firing):
            self.report(f"{alert} ends for {name}")
            if alert in (*STUCK, REFUSED):
                self._faults.add(f"interrupted: {alert} for {name}")
        self._firing = firing
        self._fired |= firing
        self._faults |= self._prometheus.rule_errors()
        self._check_series()

    def _check_series(self) -> None:
        """Report a gap in the groups' series, also an early one: the rules need their history."""
        has_gap = not self._prometheus.query("cute:group_wait_seconds")
        if has_gap and not self._has_gap:
            fault = f"no series of groups for five minutes: {self._cause_of_gap()}"
            self.report(fault)
            self._faults.add(fault)
        self._has_gap = has_gap

    def _cause_of_gap(self) -> str:
        if self._prometheus.query("last_over_time(cute_group_wait_seconds[5m])"):
            return "Prometheus did not evaluate the rules; on a busy machine, raise --minute"
        if self._prometheus.query("sum_over_time(cute_is_leader[5m]) > 1"):
            return "the leader responded without them"
        return "no leader responded in time; on a busy machine, raise --minute"

    def faults(self) -> list[str]:
        missing = {
            f"missing: {alert} for {name}" for alert, name in expected_alerts() - self._fired
        }
        return sorted(self._faults | missing)


def dashboard_faults(prometheus: Prometheus) -> Iterator[str]:
    """Check that each query has results, and that silence and growth are visible."""
    by_panel = {}
    for panel in json.loads(RULES.with_name("dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            query = re.sub(r"\$(group|stream)", ".*", target["expr"])
            query = query.replace("offset 1d", "offset 2h")  # before the incidents
            results = prometheus.query(f"last_over_time(({query})[10m:1m])")
            if not results:
                yield f"no data in the panel {panel['title']}"
            by_panel[panel["title"]] = {labels.get("stream"): value for labels, value in results}
    ratios = by_panel["Records compared with yesterday"]
    for stream, expected in (("silent", 0), ("orders", 1), ("growing", 10)):
        ratio = ratios.get(stream, float("nan"))
        print(f"the dashboard shows {stream} at {ratio:.1f} times its earlier rate")
        if not 0.7 * expected <= ratio <= 1.3 * expected:
            yield f"expected {stream} at {expected} times its earlier rate, got {ratio:.1f}"


async def fail_over(cluster: ProcessCluster, watch: Watch) -> None:
    leader = await cluster.leader()
    watch.report(f"killing the leader {leader}")
    cluster.kill(leader)
    await watch.until(watch.minute + 2)
    cluster.start(leader)


async def run(folder: Path, minute_s: int) -> list[str]:
    token = secrets.token_hex(24)
    settings = (*PATIENT, "--retention-period", f"{minute_s}s")
    async with ProcessCluster.running(folder, *settings, root_token=token) as cluster:
        addresses = [url.removeprefix("http://") for url in cluster.urls]
        with (
            running(folder, addresses, token, minute_s) as prometheus,
            closing(Programs(addresses, token, minute_s)) as programs,
        ):
            print(f"Prometheus: {prometheus.url}; nodes: {','.join(addresses)}; files: {folder}")
            await asyncio.to_thread(programs.start)
            watch = Watch(prometheus)
            await asyncio.sleep(10 * minute_s)  # Prometheus starts meanwhile
            for minute in sorted((0, *FAILOVER_MINUTES)):
                await watch.until(minute)
                if minute == 0:
                    watch.report("the incidents begin")
                    await asyncio.to_thread(programs.begin_incidents)
                else:
                    await fail_over(cluster, watch)
            await watch.until(INCIDENT_MINUTES)
            return [*programs.errors, *watch.faults(), *dashboard_faults(prometheus)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minute", type=int, default=2, help="seconds for a minute of the rules")
    minute_s = parser.parse_args().minute
    if shutil.which("prometheus") is None:
        sys.exit("prometheus is missing")
    logging.disable(logging.ERROR)  # the clients would log each planned failure
    BUILD.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="applications-", dir=BUILD)).resolve()
    if faults := asyncio.run(run(folder, minute_s)):
        sys.exit("\n".join([*faults, f"logs and series are kept in {folder}"]))
    shutil.rmtree(folder)
    print(f"all {len(expected_alerts())} expected alerts fired, and no other")


if __name__ == "__main__":
    main()
