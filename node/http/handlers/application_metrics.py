"""The series that name a group or a stream. Only the leader has them, so sums are right."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from cute_logger.replication.api.monitoring.applications import NamedSeries
from cute_logger.replication.runtime.steps import next_step

from ...requests.admission.access import Caller


class _OneFamily(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        return [self._family]


async def render_named_series(series: NamedSeries, caller: Caller) -> AsyncIterator[bytes]:
    """Yield the text of the series that the caller may see, one metric in each step."""
    for families in _group_metrics(series, caller), _stream_metrics(series, caller):
        for family in families:
            if family.samples:
                await next_step()
            yield generate_latest(_OneFamily(family))
    omitted = GaugeMetricFamily(
        "cute_metrics_names_omitted",
        "Streams, or pairs of a group and a stream, that have no series of their own; on the leader"
        " only. Alerts cannot name them: remove unused groups, or raise metrics_names_max.",
        labels=("kind",),
    )
    for kind, count in series.omitted.items():
        omitted.add_metric((kind,), count)
    yield generate_latest(_OneFamily(omitted))


def _group_metrics(series: NamedSeries, caller: Caller) -> Iterator[Metric]:
    wait = GaugeMetricFamily(
        "cute_group_wait_seconds",
        "Time since the group's first unprocessed record became due, in its worst partition; 0 if"
        " there is none. On the leader only.",
        labels=("group", "stream"),
    )
    backlog = GaugeMetricFamily(
        "cute_group_backlog",
        "The group's lag plus the jobs that its workers hold; absent for a group on a pattern. On"
        " the leader only.",
        labels=("group", "stream"),
    )
    members = GaugeMetricFamily(
        "cute_group_members",
        "The group's lease holders, workers, or Kafka consumers of the stream. On the leader only.",
        labels=("group", "stream"),
    )
    idle = GaugeMetricFamily(
        "cute_group_idle_seconds",
        "Time since the group last had a member or committed. On the leader only; a new leader"
        " knows only the last commit.",
        labels=("group", "stream"),
    )
    retention = GaugeMetricFamily(
        "cute_group_retention_used",
        "Largest share of retention.ms, retention.bytes or retention.records that the group's"
        " unprocessed records take. From 1 on, they may be removed. On the leader only.",
        labels=("group", "stream"),
    )
    lost = CounterMetricFamily(
        "cute_group_lost_records",
        "Records that retention or a trim removed before the group had processed them. On the"
        " leader only; a new leader starts at 0.",
        labels=("group", "stream"),
    )
    unread = GaugeMetricFamily(
        "cute_group_unread_partitions",
        "Partitions that have had records and that the group does not read, although it reads the"
        " topic's first; absent if there are none. On the leader only.",
        labels=("group", "stream"),
    )
    for pair, figures in sorted(series.groups.items()):
        if not caller.may("read", stream=pair.stream, group=pair.group):
            continue
        if figures.is_wait_known:
            wait.add_metric(pair, figures.wait_ms / 1000)
            retention.add_metric(pair, figures.retention_used)
        if figures.backlog is not None:
            backlog.add_metric(pair, figures.backlog)
        members.add_metric(pair, figures.members)
        if figures.active_at:
            idle.add_metric(pair, figures.idle_ms / 1000)
        lost.add_metric(pair, series.lost_records[pair])
        if figures.unread_partitions:
            unread.add_metric(pair, len(figures.unread_partitions))
    yield from (wait, backlog, members, idle, retention, lost, unread)


def _stream_metrics(series: NamedSeries, caller: Caller) -> Iterator[Metric]:
    records = CounterMetricFamily(
        "cute_stream_records",
        "Records ever appended to the stream's partitions. On the leader only; a new leader"
        " continues the count.",
        labels=("stream",),
    )
    size = GaugeMetricFamily(
        "cute_stream_size_bytes",
        "Size of the stream's partitions on one node. On the leader only.",
        labels=("stream",),
    )
    for name, (record_count, size_bytes) in sorted(series.streams.items()):
        if caller.may("read", stream=name):
            records.add_metric((name,), record_count)
            size.add_metric((name,), size_bytes)
    yield from (records, size)
