"""The alerts that name a group or stream, with their real durations, on simulated series.

All times are in minutes. tests/campaigns/applications runs the same rules on real programs.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeAlias

import yaml

from support.alerts import RULES
from support.extent import extent
from support.skips import require_programs

HOUR = 60
DAY = 24 * HOUR
WEEK = 7 * DAY

Curve: TypeAlias = Callable[[int], float | None]
"""A series' value at each minute; None where it is absent."""


class History:
    """Series of a cluster with two nodes that take turns as leader, and the expected alerts."""

    def __init__(self, minutes: int, scrape_period: int, failover_period: int) -> None:
        self._end = minutes
        self._scrape_period = scrape_period
        self._failover_period = failover_period
        self._series: list[dict[str, str]] = []
        self._checks: list[dict[str, Any]] = []
        self._expected: set[str] = set()
        for node in ("n1", "n2"):
            self.add("up", lambda _: 1, instance=node)

    def add(self, metric: str, curve: Curve, **labels: str) -> None:
        values = map(curve, range(0, self._end + 1, self._scrape_period))
        text = " ".join("stale" if value is None else f"{value:f}" for value in values)
        self._series.append({"series": metric + selector(job="cute", **labels), "values": text})

    def add_at_leader(self, metric: str, curve: Curve, **labels: str) -> None:
        for node in ("n1", "n2"):

            def exported(now: int, node: str = node) -> float | None:
                return curve(now) if self._leader(now) == node else None

            self.add(metric, exported, instance=node, **labels)

    def _leader(self, now: int) -> str | None:
        """Return the leader. The last two minutes of each term have none."""
        term, age = divmod(now, self._failover_period)
        return None if age >= self._failover_period - 2 else f"n{term % 2 + 1}"

    def group(self, name: str, namespace: str = "", **curves: Curve) -> None:
        """Add series `cute_group_KEYWORD`. The curves `wait` and `idle` are in minutes."""
        labels = {"group": name, "stream": "orders", "namespace": namespace}
        for metric, curve in curves.items():
            if metric in ("wait", "idle"):
                self.add_at_leader(f"cute_group_{metric}_seconds", scaled(curve, 60), **labels)
            else:
                self.add_at_leader(f"cute_group_{metric}", curve, **labels)

    def stream(self, name: str, records: Curve | None, **refusals: Curve) -> None:
        if records is not None:
            self.add_at_leader("cute_stream_records_total", records, stream=name)
        for code, curve in refusals.items():
            self.add("cute_stream_refusals_total", curve, stream=name, code=code, instance="n1")

    def expect(
        self, alert: str, *, after: int, at: int, until: int = 0, ended: int = 0, **labels: str
    ) -> None:
        """Expect an alert that is silent up to `after`, fires from `at` to `until` without a
        break, and is silent from `ended` on."""
        if "group" in labels:
            labels["stream"] = "orders"
        self._expected.add(selector(alertname=alert, **labels))
        firing = "ALERTS" + selector(alertname=alert, alertstate="firing", **labels)
        self._expect_empty(f"last_over_time({firing}[{after}m])", after)
        for now in range(at, max(at, until) + 1, self._scrape_period):
            self._expect_empty(f"absent({firing})", now)
        if ended:
            self._expect_empty(f"last_over_time({firing}[{self._end - ended}m])", self._end)

    def _expect_empty(self, query: str, now: int) -> None:
        self._checks.append({"expr": query, "eval_time": f"{now}m", "exp_samples": []})

    def check(self, folder: Path, evaluation_period: int = 1) -> None:
        """Fail unless the expected alerts fire, and no others."""
        require_programs("promtool")
        fired = [f'last_over_time(ALERTS{{alertstate="firing"}}[{self._end}m])']
        fired += [f"last_over_time(ALERTS{labels}[{self._end}m])" for labels in self._expected]
        self._expect_empty(" unless ".join(fired), self._end)
        _, applications = yaml.safe_load(RULES.read_text())["groups"]
        (folder / "rules.yaml").write_text(json.dumps({"groups": [applications]}))
        test = {
            "interval": f"{self._scrape_period}m",
            "input_series": self._series,
            "promql_expr_test": self._checks,
        }
        settings = {"rule_files": ["rules.yaml"], "evaluation_interval": f"{evaluation_period}m"}
        (folder / "test.yaml").write_text(json.dumps({**settings, "tests": [test]}))
        command = ["promtool", "test", "rules", "test.yaml"]
        environment = os.environ | {"GOGC": "800", "GOMAXPROCS": "1"}  # saves CPU time
        result = subprocess.run(
            command, cwd=folder, env=environment, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr


def selector(**labels: str) -> str:
    return "{" + ", ".join(f'{name}="{value}"' for name, value in labels.items() if value) + "}"


def scaled(curve: Curve, factor: float) -> Curve:
    return lambda now: None if (value := curve(now)) is None else value * factor


def constant(value: float) -> Curve:
    return lambda _: value


def step(start: int, before: float | None, after: float | None) -> Curve:
    return lambda now: before if now < start else after


def since(start: int, limit: float = math.inf) -> Curve:
    """Return a curve that rises by 1 a minute from `start` on, up to `limit`."""
    return lambda now: min(max(0, now - start), limit)


def scheduled(runs: list[int]) -> dict[str, Curve]:
    """Return the curves of a job that catches up in the ten minutes before each of `runs`."""

    def wait(now: int) -> int:
        return now - max(run for run in runs if run <= now)

    def is_running(now: int) -> bool:
        return any(run - 10 <= now < run for run in runs)

    return {"wait": wait, "idle": lambda now: 0 if is_running(now) else wait(now)}


def test_two_weeks_with_nightly_jobs(tmp_path: Path) -> None:
    history = History(2 * WEEK, scrape_period=5, failover_period=3 * DAY + 1)
    nights = [day * DAY + 2 * HOUR + day % 3 * 20 for day in range(-1, 15)]
    nightly = scheduled(nights)
    history.group("nightly", **nightly, retention_used=scaled(nightly["wait"], 1 / (2 * DAY)))
    history.group("hourly", wait=lambda now: now % HOUR, idle=lambda now: now % HOUR)
    # The records arrive at midnight, and the job runs at two.
    history.group("nightly-load", wait=lambda now: now % DAY if now % DAY < 2 * HOUR else 0)
    history.group(
        "abandoned", wait=since(-8 * DAY), retention_used=scaled(since(-8 * DAY), 1 / (20 * DAY))
    )
    history.group("abandoned-on-a-quiet-stream", wait=since(3 * DAY), idle=since(-8 * DAY))
    history.group(
        "abandoned-with-retention",
        wait=lambda now: 2 * DAY + now % (2 * DAY),
        idle=since(-8 * DAY),
        retention_used=lambda now: 1 + now % (2 * DAY) / (2 * DAY),
        lost_records_total=lambda now: now // (2 * DAY),
    )

    def replay(now: int) -> float:
        return max(0, 1 - (now - 9 * DAY) / (6 * HOUR)) if now >= 9 * DAY else 0

    history.group("replay", wait=scaled(replay, WEEK), retention_used=replay, idle=constant(0))

    history.group("missed-night", **scheduled([run for run in nights if run // DAY != 10]))
    history.expect(
        "CuteGroupLate",
        group="missed-night",
        after=10 * DAY + 8 * HOUR,
        at=10 * DAY + 12 * HOUR,
        ended=11 * DAY + 3 * HOUR,
    )

    history.group("weekly", **scheduled([0, WEEK - DAY, 2 * WEEK - DAY]))
    history.expect("CuteGroupLate", group="weekly", after=2 * DAY, at=49 * HOUR, ended=WEEK)

    stop = 2 * DAY
    history.group(
        "stopped",
        wait=since(stop, limit=4 * DAY),
        idle=since(stop),
        retention_used=scaled(since(stop, limit=4 * DAY), 1 / (4 * DAY)),
        lost_records_total=since(stop + 4 * DAY),
    )
    for alert, start in (
        ("CuteGroupLate", stop),
        ("CuteGroupNearRetention", stop + 3 * DAY),
        ("CuteGroupLostRecords", stop + 4 * DAY),
    ):
        history.expect(alert, group="stopped", after=start, at=start + HOUR, ended=stop + WEEK)
    history.check(tmp_path, evaluation_period=extent(15, 5))


def test_waiting_groups_are_named_on_the_first_day(tmp_path: Path) -> None:
    start = 130
    end = start + 100
    history = History(end, scrape_period=1, failover_period=37)
    running = constant(1)
    history.group("healthy", wait=lambda now: now % 3, members=running)
    history.group("every-half-hour", **scheduled(list(range(0, end, 30))))
    history.group("first-night", **scheduled([-20 * HOUR, 30]))
    history.group(
        "bulk-load",
        wait=since(start),
        members=running,
        backlog=lambda now: 0 if now < start else 1000 - now,
    )
    history.group("removed", wait=step(start, 0, None), members=step(start, 1, None))
    # A group of the same name in another cluster neither hides the alert nor gets it.
    history.group("hung", namespace="test", wait=constant(0), members=running)
    history.group("hung", namespace="shop", wait=since(start), members=running)

    def since_known_crash(now: int) -> int:
        """A leader knows only the crashes of its own term."""
        age = (now + 2) % 8
        return age if age <= now % 37 else DAY

    history.group("crash-loop", wait=since(start), members=constant(0), idle=since_known_crash)
    history.group("failing-job", wait=since(start), members=running, backlog=lambda now: now % 4)
    stuck = {"after": start + 15, "at": start + 22, "until": end}
    history.expect("CuteGroupStuck", group="hung", namespace="shop", **stuck)
    history.expect("CuteGroupStuck", group="crash-loop", **stuck)
    history.expect("CuteGroupStuck", group="failing-job", **stuck)

    history.group("bad-first-record", wait=since(0), members=constant(0), idle=lambda now: now % 6)
    history.expect("CuteGroupStuck", group="bad-first-record", after=15, at=22)
    history.group("stopped", wait=since(start), members=step(start, 1, 0), idle=since(start))
    history.expect("CuteGroupLate", group="stopped", after=start + 30, at=start + 37, until=end)
    history.group("slow", wait=scaled(since(start), 0.25), members=running, backlog=since(start))
    history.expect("CuteGroupLate", group="slow", after=start + 70, at=start + 82, until=end)
    history.check(tmp_path)


def consumer(*outages: range) -> dict[str, Curve]:
    """Return the curves of a consumer that keeps up, except during `outages`."""

    def wait(now: int) -> int:
        return sum(now - outage.start for outage in outages if now in outage)

    return {"wait": wait, "idle": wait, "members": lambda now: wait(now) == 0}


def test_a_stopped_consumer_is_named_without_history(tmp_path: Path) -> None:
    history = History(3 * HOUR, scrape_period=1, failover_period=37)
    history.group("new", **consumer(range(10, DAY)))
    history.expect("CuteGroupLate", group="new", after=40, at=47)
    # It commits by HTTP, or with Kafka's `assign`.
    history.group("without-members", wait=since(130), idle=since(130), members=constant(0))
    history.expect("CuteGroupLate", group="without-members", after=160, at=167)
    history.check(tmp_path)


def test_a_short_or_bad_history_does_not_set_the_usual_wait(tmp_path: Path) -> None:
    stop = 58 * HOUR
    history = History(stop + HOUR, scrape_period=5, failover_period=WEEK)
    history.group("new-nightly", **scheduled([0, 16 * HOUR, 40 * HOUR]))
    history.group("after-an-outage", **consumer(range(-DAY, 20 * HOUR), range(stop, WEEK)))
    history.expect("CuteGroupLate", group="after-an-outage", after=stop, at=stop + 40)
    history.check(tmp_path, evaluation_period=5)


def test_new_losses_are_named_and_old_ones_are_not(tmp_path: Path) -> None:
    history = History(3 * HOUR, scrape_period=1, failover_period=50)
    history.group("before-prometheus", lost_records_total=constant(43))
    history.group("reset-by-failover", lost_records_total=step(50, 43, 0))
    for name, start, lost in (
        ("from-zero", 10, step(10, 0, 43)),
        ("new-series", 60, step(60, None, 43)),
        ("during-failover", 50, step(49, 0, 43)),
        ("less-than-before", 60, lambda now: 43 if now < 50 else 5 * (now >= 60)),
    ):
        history.group(name, lost_records_total=lost, idle=constant(0))
        history.expect(
            "CuteGroupLostRecords",
            group=name,
            after=start - 1,
            at=start,
            until=start + HOUR,
            ended=start + 80,
        )

    history.group("already-near", retention_used=constant(0.9), idle=since(-HOUR))
    history.expect("CuteGroupNearRetention", group="already-near", after=10, at=15, until=3 * HOUR)
    history.group("first-start", retention_used=lambda now: 1 - now / 1000, idle=constant(0))
    history.group(
        "replay-of-a-bulk-load",
        retention_used=step(20, 0, 0.9),
        backlog=lambda now: 0 if now < 20 else 1000 - now,
        idle=constant(0),
    )
    history.check(tmp_path)


def test_refusals_are_named_until_an_append_succeeds(tmp_path: Path) -> None:
    history = History(2 * HOUR, scrape_period=1, failover_period=37)
    quiet = constant(100)
    once = step(30, None, 1)
    repeatedly = since(30)
    history.stream("busy", since(0), record_too_large=repeatedly)
    history.stream("expected", quiet, condition_failed=repeatedly, lease_lost=repeatedly)
    history.stream("topic", quiet, partition_required=repeatedly)
    history.stream("awaited", None, creation_forbidden=repeatedly)
    history.stream("retried", step(30, 100, 101), throttled=once)
    history.stream("created", step(30, None, 1), throttled=once)
    history.stream("before-prometheus", constant(0), forbidden=constant(7))
    history.stream("", None, unknown_stream=once, unauthenticated=lambda now: max(0, now - 30) // 6)
    history.expect("CuteStreamRefusals", code="unauthenticated", after=40, at=47, until=2 * HOUR)
    history.stream("broken", since(0, limit=30), record_too_large=repeatedly)
    history.expect("CuteStreamRefusals", stream="broken", after=44, at=47, until=2 * HOUR)
    history.stream("gap", lambda now: None if 60 <= now < 67 else 100, forbidden=repeatedly)
    history.expect("CuteStreamRefusals", stream="gap", after=39, at=42, until=2 * HOUR)
    history.stream("nightly", quiet, forbidden=once)
    history.expect("CuteStreamRefusals", stream="nightly", after=39, at=40, until=90, ended=100)
    history.stream("repaired", since(60), forbidden=since(30, limit=30))
    history.expect("CuteStreamRefusals", stream="repaired", after=39, at=42, until=60, ended=62)
    history.check(tmp_path)


def test_unread_partitions_are_named_while_the_group_is_in_use(tmp_path: Path) -> None:
    history = History(DAY + 2 * HOUR, scrape_period=1, failover_period=37)
    alert, running = "CuteGroupUnreadPartitions", constant(1)
    history.group("starting", unread_partitions=step(3, 5, None), members=running)
    history.group("abandoned", unread_partitions=constant(5), idle=since(-2 * DAY))
    history.group("corrected", unread_partitions=step(HOUR, 5, None), members=running)
    history.expect(alert, group="corrected", after=14, at=15, until=HOUR, ended=HOUR + 10)
    history.group("stopped", unread_partitions=constant(5), idle=since(0))
    history.expect(alert, group="stopped", after=14, at=DAY, ended=DAY + 30)
    history.group("ran-last-night", unread_partitions=constant(5), idle=since(-8 * HOUR))
    history.expect(alert, group="ran-last-night", after=14, at=15, ended=17 * HOUR)
    history.check(tmp_path, evaluation_period=5)
