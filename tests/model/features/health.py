"""The verdict of every node agrees with which nodes run, whatever the cluster has been through."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

from cute_logger import AsyncClient
from cute_logger.client.api.cluster import ProbeCalls
from cute_logger.commands.health.quorum import check_can_stop

from ..model import expect
from ..run import Run, eventually, operation

INTENDED = (
    *("backup_damaged", "archive_behind", "archive_gap", "jobs_removed", "log_lines", "limit"),
    *("slow_disk", "slow_network", "few_files"),
)
"""Prefixes of the findings that other operations, or a small and busy machine, cause."""


@operation(weight=0.3)
async def check_health(run: Run) -> None:
    """Check the findings with a dead node, and after its restart."""
    node = run.node()
    run.note(node)
    await run.read_metrics(node)
    run.kill(node)
    await eventually(partial(_expect_findings, run, [("node_down", node)]))
    run.cluster.start(node)
    await run.leader()
    await eventually(partial(_expect_findings, run, []))


@operation(weight=0.2)
async def check_stop(run: Run) -> None:
    """Check that any node of a whole cluster can stop; the test write must change no stream."""
    node = run.node()
    run.note(node)

    async def expect_yes() -> None:
        async with ProbeCalls(run.cluster.urls) as client:
            verdict = await check_can_stop(client, node)
        expect(f"can-stop {node}: {verdict.reason}", verdict.can_stop, True)

    await eventually(expect_yes)


async def _expect_findings(run: Run, expected: list[tuple[str, str]]) -> None:
    for node in run.cluster.processes:
        async with run.http.get(f"{run.cluster.url(node)}/v1/cluster") as response:
            status = await response.json()
        found = [(each["code"], each.get("node")) for each in status["findings"]]
        expect(f"{node}: verdict", status["verdict"], "attention" if found else "fine")
        found = [each for each in found if not each[0].startswith(INTENDED)]
        expect(f"{node}: findings", found, expected)
        expect(f"{node}: voters that may fail", status["may_fail"], 1 - len(expected))
        await _expect_stream_sizes(run, node, status["stream_usage"])


async def _expect_stream_sizes(run: Run, node: str, usage: dict[str, Any] | None) -> None:
    """Check the sizes by which notes name streams against the list of streams."""
    async with AsyncClient(run.cluster.url(node)) as log:
        streams = await log.streams()
    sizes: Counter[str] = Counter()
    for stream in streams:
        sizes[stream.name.partition("@")[0]] += stream.bytes
    largest = usage["largest"] if usage else {}
    for name in largest.keys() & sizes.keys():
        expect(f"{node}: size of {name}", largest[name], sizes[name])
    is_largest = max(largest.values(), default=0) >= max(sizes.values(), default=0)
    expect(f"{node}: the largest stream is named", is_largest, True)
