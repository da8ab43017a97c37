"""A real Prometheus that runs the shipped rules, with shorter durations for applications."""

from __future__ import annotations

import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from support.alerts import RULES
from support.ports import free_ports

MINUTES_BY_UNIT: Final = {"m": 1, "h": 60, "d": 24 * 60}


def shorten(text: str, minute_s: int) -> str:
    """Scale durations such as `15m`, and thresholds in seconds such as `15 * 60`."""

    def duration(match: re.Match[str]) -> str:
        return f"{int(match[1]) * MINUTES_BY_UNIT[match[2]] * minute_s}s"

    def threshold(match: re.Match[str]) -> str:
        return f"* {int(match[1]) // 60 * minute_s}"

    text = re.sub(r"\b(\d+)([mhd])\b", duration, text)
    return re.sub(r"\* (60|86400)\b", threshold, text)


@dataclass(frozen=True)
class Prometheus:
    url: str
    minute_s: int
    """Real seconds for each minute of a rule or query."""

    def query(self, expression: str) -> list[tuple[dict[str, str], float]]:
        """Return the labels and the current value of each series, after shortening durations."""
        parameters = urllib.parse.urlencode({"query": shorten(expression, self.minute_s)})
        results = self._get(f"query?{parameters}")["result"]
        return [(series["metric"], float(series["value"][1])) for series in results]

    def rule_errors(self) -> set[str]:
        """Return the errors of each rule's latest evaluation."""
        rules = (rule for group in self._get("rules")["groups"] for rule in group["rules"])
        return {f"{rule['name']}: {rule['lastError']}" for rule in rules if rule.get("lastError")}

    def _get(self, path: str) -> Any:
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}", timeout=60) as response:
            return json.load(response)["data"]


@contextmanager
def running(folder: Path, targets: list[str], token: str, minute_s: int) -> Iterator[Prometheus]:
    """Scrape `targets`. The cluster's alerts keep their durations, as a failover does."""
    cluster_rules, application_rules = yaml.safe_load(RULES.read_text())["groups"]
    shortened = json.loads(shorten(json.dumps(application_rules), minute_s))
    (folder / "rules.yaml").write_text(yaml.safe_dump({"groups": [cluster_rules, shortened]}))
    job = {
        "job_name": "cute",
        "authorization": {"credentials": token},
        "static_configs": [{"targets": targets, "labels": {"namespace": "shop"}}],
    }
    config = {
        "global": {"scrape_interval": f"{minute_s}s", "evaluation_interval": f"{minute_s}s"},
        "rule_files": ["rules.yaml"],
        "scrape_configs": [job],
    }
    (folder / "prometheus.yaml").write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [
        "prometheus",
        "--config.file=prometheus.yaml",
        "--storage.tsdb.path=series",
        f"--web.listen-address={address}",
        f"--query.lookback-delta={5 * minute_s}s",
        "--log.level=error",
    ]
    with subprocess.Popen(command, cwd=folder) as process:
        try:
            yield Prometheus(f"http://{address}", minute_s)
        finally:
            process.terminate()
