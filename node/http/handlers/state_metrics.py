"""Metrics of the replicated state: its limits, and its secondary indexes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from cute_logger.replication.replica import Replica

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


def index_metrics(replica: Replica, caller: Caller) -> Iterator[Metric]:
    found = [each for each in replica.indexes.all() if caller.may("read", stream=each[0])]
    yield GaugeMetricFamily("cute_indexes", "Secondary indexes of all streams.", value=len(found))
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
    for stream, info in sorted(found, key=lambda each: -each[1].lag)[:INDEXES_REPORTED]:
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
