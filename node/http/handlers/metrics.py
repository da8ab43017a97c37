"""GET /metrics: a node's metrics in Prometheus' text format.

State is read at each scrape. Labels have few values, whatever clients do: no path and no client is
a label, and only the secondary indexes furthest behind are reported by name.

Imported at the first scrape, since prometheus_client would slow down every start.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from dataclasses import asdict

from aiohttp import web
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import Collector

from cute_logger.replication.levels import build_version
from cute_logger.replication.model.cluster_status import ClusterStatus
from cute_logger.replication.model.measures import Durations, Vitals
from cute_logger.replication.replica import Replica

from ...event_loop import stalls
from ...requests.admission.access import Caller
from ...requests.admission.context import Context
from ..request import Request
from .health import why_not_ready
from .member_metrics import followers, peers, voters
from .state_metrics import indexes, limits


async def get_metrics(request: Request) -> web.Response:
    registry = CollectorRegistry()  # of this node alone: several may live in one process
    registry.register(NodeCollector(request.context, request.caller))
    ProcessCollector(registry=registry)
    text = generate_latest(registry)
    return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_LATEST})


class NodeCollector(Collector):
    """The collector of a node's metrics; those of the replica are missing during recovery."""

    def __init__(self, context: Context, caller: Caller) -> None:
        self._context = context
        self._caller = caller
        self._info = {"node": context.config.id, "version": build_version()}

    def describe(self) -> Iterable[Metric]:
        """Return nothing, so that registering this collector does not collect."""
        return ()

    def collect(self) -> Iterator[Metric]:
        context = self._context
        cluster = context.replica.status.cluster_id if context.replica is not None else None
        info = self._info | {"cluster": cluster or ""}
        yield InfoMetricFamily("cute_node", "This node, its software and its cluster.", value=info)
        ready = why_not_ready(context) is None
        yield _gauge(
            "cute_ready",
            "The node has a leader and has caught up, as /readyz says of a voter. Look closer when"
            " it is 0 for longer than a restart takes.",
            ready,
        )
        yield _certificates(context)
        yield _counter(
            "cute_audit_lost", "Acts that `_audit` lacks: the log has them.", context.audit.lost
        )
        yield from _event_loop()
        yield from _http(context)
        if context.replica is not None:
            status, vitals = context.replica.status.cluster(), context.vitals()
            yield from _raft(context.replica, status)
            yield from voters(status)
            yield from peers(status)
            yield from followers(status)
            yield from _log(vitals)
            yield from indexes(context.replica, self._caller)
            yield from _cache(vitals)
            yield from _compaction(vitals)
            yield from _disk(vitals)
            yield from _damage(vitals)
            yield _derived_work_errors(vitals)
            yield from _backups(status)
            yield from limits(context.replica)


def _backups(status: ClusterStatus) -> Iterator[Metric]:
    newest_at, oldest_at = status.newest_backup_at, status.oldest_record_at
    if newest_at is not None:
        yield _gauge(
            "cute_backup_timestamp_seconds",
            "When the newest backup of `cute backup create` was ready, in Unix time; missing if"
            " there was none. Look closer when it is older than two backups should be apart.",
            newest_at / 1000,
        )
    if oldest_at is not None:
        yield _gauge(
            "cute_oldest_record_timestamp_seconds",
            "When the oldest record was appended, of those in the 100 oldest streams, in Unix time."
            " Look closer when it is days ago and cute_backup_timestamp_seconds is missing: nothing"
            " was ever saved.",
            oldest_at / 1000,
        )


def _certificates(context: Context) -> Metric:
    left = GaugeMetricFamily(
        "cute_certificate_seconds_left",
        "Until the certificate in the file of this setting ends. Look closer when it is less than"
        " 30 days, 2592000; at 0 nobody speaks with this node any more.",
        labels=("setting",),
    )
    if context.certificates is not None:
        for setting, end in context.certificates.current.ends.items():
            left.add_metric((setting,), end - time.time())
    return left


def _event_loop() -> Iterator[Metric]:
    measured = stalls()
    yield _gauge(
        "cute_event_loop_stall_seconds_max",
        "CPU time of the longest iteration of the event loop since the start. The node handles no"
        " request and no heartbeat meanwhile.",
        measured.longest_s,
    )
    yield _counter(
        "cute_event_loop_stalls",
        "Iterations of the event loop that took more than 200 ms of CPU time. The warning `event"
        " loop stalled` names the callback.",
        measured.count,
    )


def _http(context: Context) -> Iterator[Metric]:
    requests = CounterMetricFamily(
        "cute_http_requests",
        "Requests answered, by class of status; gone: nobody took the answer. Look closer"
        " when 5xx or 4xx (429 among them) rise.",
        labels=("route", "method", "status"),
    )
    for labels, count in sorted(context.traffic.requests.items()):
        requests.add_metric(labels, count)
    yield requests
    durations = HistogramMetricFamily(
        "cute_http_request_seconds",
        "Time to answer a request; reads that waited for records are left out.",
        labels=("route", "method"),
    )
    for route, measured in sorted(context.traffic.durations.items()):
        durations.add_metric(route, *_buckets(measured))
    yield durations
    yield _gauge(
        "cute_http_connections",
        "Open HTTP connections; connections_max at most.",
        context.connections,
    )
    yield _gauge(
        "cute_http_waiting_reads",
        "Reads that wait for records; polls_max at most.",
        len(context.polls),
    )
    held = GaugeMetricFamily(
        "cute_http_held_bytes",
        "Memory held for bodies and answers; bodies_bytes_max and answers_bytes_max at most.",
        labels=("purpose",),
    )
    held.add_metric(("bodies",), context.bodies.taken)
    held.add_metric(("answers",), context.answers.taken)
    yield held


def _raft(replica: Replica, status: ClusterStatus) -> Iterator[Metric]:
    yield _gauge(
        "cute_repairing",
        "Damaged data was set aside and is being fetched.",
        replica.status.is_repairing,
    )
    yield _gauge(
        "cute_fenced",
        "Another cluster has replaced this node's, so it serves nothing. Look closer when it is 1.",
        status.fenced_by is not None,
    )
    yield _gauge("cute_is_leader", "This node leads.", replica.status.is_leader)
    yield _gauge(
        "cute_feature_level",
        "What all members of the cluster understand. It stays low while a member is away, or"
        " runs an old version.",
        status.feature_level,
    )
    yield _gauge(
        "cute_term",
        "Raft's term. Rises with each election: often means that network, disk or CPU are too"
        " slow for the timeouts.",
        status.term,
    )
    yield _gauge("cute_commit_index", "Newest entry known to be committed.", status.commit_index)
    yield _gauge(
        "cute_applied_index",
        "Newest entry applied here. Look closer when it stays behind cute_commit_index, or"
        " behind the leader's.",
        status.applied_index,
    )
    yield _gauge(
        "cute_lag_seconds",
        "Time since a leader was heard from, or since the start if none was. Above the election"
        " timeout: cut off from the leader.",
        replica.status.lag_ms / 1000,
    )


def _log(vitals: Vitals) -> Iterator[Metric]:
    measures = vitals.measures
    fsyncs = HistogramMetricFamily(
        "cute_wal_fsync_seconds",
        "Writes of the write-ahead log with their fdatasync. Every append waits for one on a"
        " majority.",
    )
    fsyncs.add_metric((), *_buckets(measures.flushes))
    yield fsyncs
    yield _counter(
        "cute_wal_written_bytes", "Written to the write-ahead log.", measures.flushed_bytes
    )
    yield _gauge(
        "cute_wal_pending_bytes",
        "On the way to the write-ahead log, not durable yet. Grows when the disk is too slow.",
        vitals.wal_pending_bytes,
    )
    yield _gauge(
        "cute_appends_waiting_bytes",
        "Appends that are queued or uncommitted on the leader. Grows when the disk, or a"
        " majority, is too slow.",
        vitals.waiting_bytes,
    )
    yield _counter("cute_checkpoints", "Checkpoints taken.", measures.checkpoints)
    if measures.checkpoint_s is not None:
        yield _gauge(
            "cute_checkpoint_seconds",
            "Duration of the last checkpoint. Look closer when it is as long as checkpoint_period.",
            measures.checkpoint_s,
        )
    yield _gauge("cute_streams", "Streams.", vitals.stream_count)
    yield _gauge("cute_stream_bytes", "Bytes of all streams.", vitals.stream_bytes)
    yield _gauge("cute_groups", "Consumer groups.", vitals.group_count)
    yield _gauge(
        "cute_group_lag_max",
        "Records that the group furthest behind has before it in a stream. Grows when a"
        " consumer is slow or gone: `cute group ls` tells which.",
        vitals.group_lag_max,
    )
    jobs = GaugeMetricFamily(
        "cute_jobs",
        "Records that workers have come to and that are not done: free, taken, delayed, or blocked"
        " by an earlier one of their key.",
        labels=("state",),
    )
    for state, count in asdict(vitals.jobs).items():
        jobs.add_metric((state,), count)
    yield jobs
    removed = CounterMetricFamily(
        "cute_jobs_removed",
        "Jobs whose records were removed before they were done: trimmed (by retention or a trim),"
        " compacted (counted by the leader only), or before_first_worker of a new group.",
        labels=("reason",),
    )
    for reason, count in vitals.removed_jobs.items():
        removed.add_metric((reason,), count)
    yield removed


def _cache(vitals: Vitals) -> Iterator[Metric]:
    yield _gauge("cute_cache_bytes", "Batches in memory for readers.", vitals.cached_bytes)
    yield _counter("cute_cache_hits", "Reads answered from memory.", vitals.cache_hits)
    yield _counter(
        "cute_cache_misses",
        "Reads that went to a file. If they are many and the disk is busy, more cache_bytes help.",
        vitals.cache_misses,
    )


def _compaction(vitals: Vitals) -> Iterator[Metric]:
    measures = vitals.measures
    yield _counter(
        "cute_compaction_read_bytes",
        "Bytes that compaction read, to plan and to merge. If it rises by"
        " compaction_bytes_per_s all the time, compaction has no rest.",
        measures.compacted_bytes,
    )
    yield _counter(
        "cute_compaction_written_bytes",
        "Bytes of the segments that compaction wrote. If it is much for few removed records,"
        " min.cleanable.dirty.ratio is low.",
        measures.compaction_written_bytes,
    )
    yield _counter(
        "cute_compaction_runs", "Runs of segments merged into one.", measures.compactions
    )
    yield _counter(
        "cute_compaction_removed_records",
        "Records that compaction removed.",
        measures.compaction_removed_records,
    )
    yield _counter(
        "cute_compaction_seconds",
        "Time spent in compaction, the wait for the streams' worker thread included.",
        measures.compaction_s,
    )
    yield _gauge(
        "cute_compaction_passes",
        "Passes under way over a stream, on the leader. Look closer when one takes hours.",
        vitals.is_compacting,
    )
    yield _gauge(
        "cute_compaction_waiting_runs",
        "Runs agreed upon and not yet done to this node's files. With 64 it applies nothing:"
        " it compacts more slowly than the leader asks.",
        vitals.compactions_waiting,
    )


def _disk(vitals: Vitals) -> Iterator[Metric]:
    if vitals.disk_free_bytes is not None:
        yield _gauge("cute_disk_free_bytes", "Room on the data disk.", vitals.disk_free_bytes)
    yield _gauge(
        "cute_disk_short",
        "Less room than the disk's reserve: appends are refused soon.",
        vitals.disk_is_short,
    )
    yield _gauge(
        "cute_disk_full",
        "Far below the reserve: entries come only if no majority has room.",
        vitals.disk_is_full,
    )
    if vitals.disk_full_in_ms is not None:
        yield _gauge(
            "cute_disk_full_in_seconds",
            "Until its reserve is touched, if the disk goes on filling as it did in each of the"
            " last six hours, or on each of the last three days; missing if it did not. Look closer"
            " when it is below 3 days, 259200.",
            vitals.disk_full_in_ms / 1000,
        )


def _damage(vitals: Vitals) -> Iterator[Metric]:
    measures = vitals.measures
    yield _counter(
        "cute_damaged_checkpoints",
        "Checkpoints found damaged and rewritten. If it rises, this node's disk loses bytes.",
        measures.damaged_checkpoints,
    )
    yield _gauge(
        "cute_damaged_places",
        "Places to repair in segments. Look closer when it is not 0 for minutes.",
        vitals.damaged_places,
    )
    yield _gauge(
        "cute_unmended_places",
        "Damaged places that no other node could repair so far. /readyz names each, and"
        " what became of the copies.",
        vitals.unrepaired_places,
    )
    yield _counter(
        "cute_repaired_bytes",
        "Bytes written over damaged ones. If it rises, this node's disk loses bytes.",
        measures.repaired_bytes,
    )
    yield _counter(
        "cute_scrubbed_bytes",
        "Bytes read in the background to find damage. It stands still for scrub_pause at most.",
        measures.scrubbed_bytes,
    )


def _derived_work_errors(vitals: Vitals) -> Metric:
    errors = CounterMetricFamily(
        "cute_derived_work_errors",
        "Errors in work derived from stored records: index, compaction, jobs, or conversion to"
        " another format. Each affects one record, stream or index. Look closer when it rises: the"
        " node's log names the stream and the reason.",
        labels=("work",),
    )
    for work, count in vitals.measures.derived_work_errors.items():
        errors.add_metric((work,), count)
    return errors


def _gauge(name: str, documentation: str, value: float) -> Metric:
    return GaugeMetricFamily(name, documentation, value=value)


def _counter(name: str, documentation: str, value: float) -> Metric:
    return CounterMetricFamily(name, documentation, value=value)


def _buckets(durations: Durations) -> tuple[list[tuple[str, float]], float]:
    counts = [
        ("+Inf" if bound_s == math.inf else str(bound_s), float(count))
        for bound_s, count in durations.cumulated()
    ]
    return counts, durations.sum_s
