"""Evaluate which alerts Prometheus would raise for the metrics of real nodes."""

from __future__ import annotations

import json
import re
import ssl
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeAlias

import aiohttp
from prometheus_client.parser import text_string_to_metric_families

from cute_logger.testing.cluster import ProcessCluster

from .skips import require_programs
from .waiting import DEADLINE_S

RULES: Final = Path(__file__).parents[2] / "deploy/monitoring/alerts.yaml"
USED: Final = frozenset(re.findall(r"\bcute_\w+", RULES.read_text()))
OF_THE_MACHINE: Final = ("slow_network", "few_files")
"""Findings that a busy or limited test machine causes."""
BEFORE_MINUTES: Final = 10

Scrape: TypeAlias = dict[str, float]
"""Metric values by series name, such as `cute_term{instance="n1", job="cute"}`."""


async def scrape(cluster: ProcessCluster) -> Scrape:
    """Scrape the metrics that the alert rules use from all nodes, as Prometheus does."""
    return await scrape_all({name: cluster.url(name) for name in cluster.http}, cluster.trust)


async def scrape_all(
    urls: Mapping[str, str], trust: ssl.SSLContext | bool = True, metrics: frozenset[str] = USED
) -> Scrape:
    """Scrape `metrics` from the nodes at these URLs.

    Timestamp metrics are made relative to now, because promtool's clock starts at 0.
    """
    figures: Scrape = {}
    prefixes = tuple(metrics)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=DEADLINE_S)) as session:
        for node, url in urls.items():
            target = {"job": "cute", "instance": node}
            try:
                async with session.get(f"{url}/metrics", ssl=trust) as answer:
                    text = await answer.text() if answer.status == 200 else ""
            except OSError, aiohttp.ClientError:
                text = ""
            figures[_series("up", target)] = bool(text)
            used = "\n".join(line for line in text.split("\n") if line.startswith(prefixes))
            for family in text_string_to_metric_families(used):  # the parser is slow
                for name, labels, value, *_ in family.samples:
                    if name.endswith("_timestamp_seconds"):
                        value -= time.time()
                    if name in metrics and labels.get("code") not in OF_THE_MACHINE:
                        figures[_series(name, {**labels, **target})] = value
    return figures


def _series(name: str, labels: dict[str, str]) -> str:
    return f"{name}{{{', '.join(f'{key}={json.dumps(labels[key])}' for key in sorted(labels))}}}"


@dataclass(frozen=True, slots=True)
class Phase:
    """A period during which nodes are scraped every minute and report these metrics."""

    minutes: int
    figures: Scrape
    slopes: Scrape = field(default_factory=dict)
    """The change per minute of some metrics."""


def check_raised(
    folder: Path,
    alerts: set[str],
    before: Scrape,
    after: Scrape,
    *,
    hours: int = 1,
    goes_on: str | None = None,
) -> None:
    """Fail unless exactly these alerts are raised within `hours`. Call this last in a test, because
    it skips the test if promtool is missing.

    Nodes report `before` for ten minutes, then `after`. The metric `goes_on` keeps changing every
    minute by the difference between the two.
    """
    slopes = {
        name: after[name] - before[name]
        for name in before.keys() & after.keys()
        if goes_on is not None and name.startswith(goes_on)
    }
    grown = {name: before[name] + BEFORE_MINUTES * slope for name, slope in slopes.items()}
    check_history(
        folder,
        alerts,
        Phase(BEFORE_MINUTES, before, slopes),
        Phase(60 * hours - BEFORE_MINUTES, after | grown, slopes),
        look_minutes=hours,
    )


def check_history(folder: Path, alerts: set[str], *phases: Phase, look_minutes: int = 1) -> None:
    """Fail unless exactly these alerts are raised during these phases. Call this last in a test,
    because it skips the test if promtool is missing. Rules are evaluated every `look_minutes`."""
    minutes = sum(phase.minutes for phase in phases)
    raised = f'group by (alertname) (max_over_time(ALERTS{{alertstate="firing"}}[{minutes}m]))'
    expected = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in sorted(alerts)]
    case = {"expr": raised, "eval_time": f"{minutes}m", "exp_samples": expected}
    done = _run_promtool(folder, {"promql_expr_test": [case]}, phases, look_minutes)
    assert done.returncode == 0, done.stdout + done.stderr


def check_have_results(folder: Path, queries: Sequence[str], phase: Phase) -> None:
    """Fail unless each query has a result at the end of `phase`, between two scrapes."""
    at = f"{60 * phase.minutes - 30}s"
    cases = [{"expr": f"absent({query})", "eval_time": at, "exp_samples": []} for query in queries]
    done = _run_promtool(folder, {"promql_expr_test": cases}, [phase], 1)
    assert done.returncode == 0, done.stdout + done.stderr


def describe_alert(folder: Path, alert: str, phase: Phase) -> str:
    """Return the labels and annotations that `alert` has at the end of `phase`.

    promtool prints them for an alert that it was told not to expect.
    """
    case = {"alertname": alert, "eval_time": f"{phase.minutes}m", "exp_alerts": []}
    done = _run_promtool(folder, {"alert_rule_test": [case]}, [phase], 1)
    return done.stdout + done.stderr


def _run_promtool(
    folder: Path, cases: Mapping[str, object], phases: Sequence[Phase], look_minutes: int
) -> subprocess.CompletedProcess[str]:
    require_programs("promtool")
    names = sorted({name for phase in phases for name in phase.figures})
    series = [
        {"series": name, "values": " ".join(_values(name, phase) for phase in phases)}
        for name in names
    ]
    test = {"interval": "1m", "input_series": series, **cases}
    rules = {"rule_files": [str(RULES)], "evaluation_interval": f"{look_minutes}m"}
    file = folder / "alerts-test.yaml"
    file.write_text(json.dumps({**rules, "tests": [test]}))  # JSON is YAML, and faster to write
    return subprocess.run(
        ["promtool", "test", "rules", str(file)], capture_output=True, text=True, check=False
    )


def _values(name: str, phase: Phase) -> str:
    """Return a series' values during a phase, in promtool's notation."""
    if name not in phase.figures:
        return f"stale _x{phase.minutes - 1}" if phase.minutes > 1 else "stale"
    return f"{phase.figures[name]:f}{phase.slopes.get(name, 0):+f}x{phase.minutes - 1}"
