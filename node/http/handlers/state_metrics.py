"""Metrics of the replicated state: its limits, and its secondary indexes."""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Final, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from cute_logger.replication.replica import Replica
from cute_logger.replication.state.index_definitions import IndexInfo

from ...requests.admission.access import Caller

INDEXES_REPORTED: Final = 20
"""Number of secondary indexes with their own metrics; those with the largest lag are chosen."""


def limit_metrics(replica: Replica) -> Iterator[Metric]:
    used = GaugeMetricFamily(
        "cute_limit_used",
        "Current usage of each limit; for a limit per stream, group or producer, the highest usage."
        " Investigate from 80 % of cute_limit.",
        labels=("limit",),
    )
    most = GaugeMetricFamily("cute_limit", "The limit for cute_limit_used.", labels=("limit",))
    for limit in replica.status.limits():
        used.add_metric((limit.name,), limit.used)
        most.add_metric((limit.name,), limit.limit)
    yield used
    yield most
    state = GaugeMetricFamily(
        "cute_state_bytes",
        "Counted memory of each part of the replicated state, such as keys, streams or groups.",
        labels=("part",),
    )
    for part, size_bytes in replica.status.state_bytes().items():
        state.add_metric((part,), size_bytes)
    yield state


class IndexSummary(NamedTuple):
    total: int
    most_lagging: list[tuple[str, IndexInfo]]
    """The indexes that have their own metrics, each with its stream's name."""


async def summarize_indexes(replica: Replica, caller: Caller) -> IndexSummary:
    total = 0
    lagging: list[tuple[str, IndexInfo]] = []
    async for step in replica.indexes.all():
        for stream, indexes in step.items():
            if caller.may("read", stream=stream):
                total += len(indexes)
                lagging += [(stream, info) for info in indexes]
        lagging = heapq.nlargest(INDEXES_REPORTED, lagging, key=lambda pair: pair[1].lag)
    return IndexSummary(total, lagging)


def index_metrics(replica: Replica, summary: IndexSummary) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "cute_indexes", "Secondary indexes of all streams.", value=summary.total
    )
    lag = GaugeMetricFamily(
        "cute_index_lag",
        "Records that the index does not cover yet, for the 20 indexes with the largest lag.",
        labels=("stream", "index"),
    )
    ready = GaugeMetricFamily(
        "cute_index_ready",
        "The secondary index has caught up since the node started. Investigate when that takes"
        " longer than reading its stream.",
        labels=("stream", "index"),
    )
    records = CounterMetricFamily(
        "cute_index_records",
        "Records indexed. If it stalls while the lag grows, the disk is low on space.",
        labels=("stream", "index"),
    )
    for stream, info in summary.most_lagging:
        lag.add_metric((stream, info.name), info.lag)
        ready.add_metric((stream, info.name), info.state == "ready")
        records.add_metric((stream, info.name), info.records)
    yield lag
    yield ready
    yield records
    counts = replica.indexes.filter_counts
    yield CounterMetricFamily(
        "cute_filter_segments",
        "Segments looked up in a Bloom filter by scans.",
        value=counts.looked_at,
    )
    yield CounterMetricFamily(
        "cute_filter_segments_skipped",
        "Segments that a Bloom filter ruled out. If there are few, most keys occur in most"
        " segments: use a btree index.",
        value=counts.skipped,
    )
