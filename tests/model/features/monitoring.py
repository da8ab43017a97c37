"""Waiting times on every node, and the leader's series for a group that loses records."""

from __future__ import annotations

import time

from prometheus_client.parser import text_string_to_metric_families

from ..compare import View, reader
from ..model import Partition, expect, require
from ..run import Run, eventually, operation


def _loses_only_to_trims(partition: Partition) -> bool:
    has_retention = any(partition.retention(unit) >= 0 for unit in ("ms", "bytes", "records"))
    is_compacted = partition.compacts or partition.was_compacted
    return not (has_retention or is_compacted) and partition.start == partition.may_start


@reader
async def waiting_times(view: View) -> None:
    """Compare each consumer's waiting time with the append time of its first unread record."""
    began_ms = int(time.time() * 1000)
    groups = await view.log.groups(waits=True)
    ended_ms = int(time.time() * 1000) + 1
    waits = {(group.name, at.stream): at.wait_ms for group in groups for at in group.streams}
    for partition in filter(_loses_only_to_trims, view.kept):
        for group, offset in partition.offsets.items():
            what = f"waiting time of {group} in {partition.name}"
            wait_ms = waits.get((group, view.run.model.name_of(partition)))
            unread = partition.entries[max(offset, partition.start) :]
            if not unread:
                expect(what, wait_ms, 0)
            elif (at := unread[0].append_time) is not None:
                allowed = range(began_ms - at, ended_ms - at + 1)
                require(wait_ms in allowed, f"{what}: expected {allowed}, got {wait_ms}")


@operation(weight=0.5)
async def lose_unread_records(run: Run) -> None:
    """Trim past a new group, and check the sums of its series over all nodes."""
    partition = await run.partition(
        lambda each: _loses_only_to_trims(each) and not each.is_immutable
    )
    await run.append(partition, run.some(partition))
    offset = run.random.randint(0, partition.end)
    before = run.random.randint(0, partition.end)
    lost = max(0, before - max(offset, partition.start))
    await run.log.commit_offset("monitored", run.model.name_of(partition), offset)
    term = (await run.log.cluster()).term
    await run.log.trim(run.model.name_of(partition), before)
    partition.trim(before)

    async def expect_series() -> None:
        found = await _series_of(run, "monitored")
        expect("backlog", found.get("cute_group_backlog"), [partition.end - offset])
        if (await run.log.cluster()).term == term:  # a new leader counts from 0
            expect("lost records", found["cute_group_lost_records_total"], [lost])

    await eventually(expect_series)
    await run.log.delete_group("monitored")
    expect("series of a deleted group", await _series_of(run, "monitored"), {})


async def _series_of(run: Run, group: str) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {}
    for node in run.cluster.processes:
        async with run.http.get(f"{run.cluster.url(node)}/metrics") as response:
            families = text_string_to_metric_families(await response.text())
        for sample in (sample for family in families for sample in family.samples):
            if sample.labels.get("group") == group:
                found.setdefault(sample.name, []).append(sample.value)
    return found
