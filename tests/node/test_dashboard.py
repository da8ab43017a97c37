"""The dashboard's queries, on the metrics of real nodes that are scraped every minute."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.node.requests.admission.traffic import APPENDS
from support.alerts import RULES, Phase, Scrape, check_have_results, scrape_all
from support.kafka import join_alone, kafka
from support.waiting import until

from .kafka.test_connection import fetched, produce
from .test_alerts import urls_of

pytestmark = pytest.mark.slow

TEXT = RULES.with_name("dashboard.json").read_text()
METRICS = frozenset(re.findall(r"\b(?:cute|process)_\w+", TEXT))
QUERIES = {
    panel["title"]: "(" + re.sub(r"\$\w+", ".*", panel["targets"][-1]["expr"]) + ")"
    for panel in json.loads(TEXT)["panels"]
    if "targets" in panel
}
EMPTY_WHEN_WELL = ("Lost records", "Refused appends", "Records compared with yesterday")
LATENCY_FINDINGS = ('code="slow_disk"', 'code="hung_disk"')
"""Findings that a busy test machine causes."""


def repeated(figures: Scrape) -> Phase:
    """Return a phase in which all that the counters have counted happens again every minute."""
    counters = {name: each for name, each in figures.items() if re.search("_(total|bucket){", name)}
    return Phase(7, figures, counters)


def shows(title: str, label: str, text: str) -> str:
    """Return a query that has a result if the panel shows this text."""
    labelled = f'label_replace(vector(1), "{label}", "{text}", "", "")'
    return f"{QUERIES[title]} and on ({label}) {labelled}"


@pytest.mark.real
async def test_a_healthy_cluster_fills_the_panels_and_shows_no_fault(
    cluster: list[Any], tmp_path: Path
) -> None:
    leader = cluster[0]
    async with AsyncClient(leader.config.http_url) as client:
        await client.create_stream("orders", {"retention.ms": 86_400_000})
        await client.produce("orders", "a")
        await client.commit_offset("billing", "orders", 0)
    await leader.call(
        "POST", "/v1/streams/orders/records", json={"records": [{"value": "b"}]}, status=200
    )
    await join_alone(leader.config.http, "billing", "orders")
    async with kafka(leader.config.http) as connection:
        await produce(connection, b"c")
        await connection.ask("Fetch", 12, **fetched(3, wait_ms=10))

    figures: Scrape = {}

    async def has_all_series() -> bool:
        for name, value in (await scrape_all(urls_of(cluster), metrics=METRICS)).items():
            if not any(code in name for code in LATENCY_FINDINGS):
                figures[name] = value
        late = {"cute_group_retention_used", "cute_stream_size_bytes", "cute_clock_offset_seconds"}
        return late <= {name.partition("{")[0] for name in figures}

    await until(has_all_series, "the series of the group, the stream and the peers")
    (timed,) = re.findall(r"cute_http_request_seconds_bucket{.*}", QUERIES["Append latency"])
    queries = [
        *(query for title, query in QUERIES.items() if title not in EMPTY_WHEN_WELL),
        f"{QUERIES['Nodes down or not ready']} == 0",
        f"{QUERIES['Elections']} == 0",
        shows("Leader", "node", leader.config.id),
        shows("Findings", "code", "none"),
        shows("Firing alerts", "alertname", "none"),
        f"round(60 * sum({QUERIES['Append requests']})) == 3",
        f"sum(max without (le) (idelta({timed}[5m]))) == 3",
    ]
    check_have_results(tmp_path, queries, repeated(figures))


def test_the_web_ui_times_the_same_appends_as_the_dashboard() -> None:
    (panel,) = (each for each in json.loads(TEXT)["panels"] if each["title"] == "Append latency")
    for target in panel["targets"]:
        patterns = dict(re.findall(r'(\w+)=~"([^"]*)"', target["expr"]))
        routes = patterns["route"].replace(".stream.", "{stream}").split("|")
        assert set(routes) == {route for route, _ in APPENDS}
        assert set(patterns["method"].split("|")) == {method for _, method in APPENDS}


@pytest.mark.real
def test_the_first_row_shows_a_lost_majority(tmp_path: Path) -> None:
    figures: Scrape = {
        'up{job="cute", instance="n1"}': 1,
        'up{job="cute", instance="n2"}': 0,
        'up{job="cute", instance="n3"}': 0,
        'cute_ready{job="cute", instance="n1"}': 0,
        'cute_is_leader{job="cute", instance="n1"}': 0,
        'cute_finding{job="cute", instance="n1", code="no_leader", severity="down"}': 1,
    }
    queries = [
        f"{QUERIES['Nodes down or not ready']} == 3",
        shows("Leader", "node", "none"),
        shows("Findings", "code", "no_leader"),
        shows("Firing alerts", "alertname", "CuteNoLeader"),
    ]
    check_have_results(tmp_path, queries, repeated(figures))
