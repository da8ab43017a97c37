"""Metrics of a cluster's members, as a node knows them: findings, voters, connections, clocks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from cute_logger.replication.model.cluster_status import ClusterStatus


def finding_metrics(status: ClusterStatus) -> Iterator[Metric]:
    found = GaugeMetricFamily(
        "cute_finding",
        "Findings in this node's `GET /v1/cluster`, by the node concerned; severity is down,"
        " attention or note. Investigate all but notes: `cute doctor` describes them.",
        labels=("code", "severity", "node"),
    )
    rated = [(each, "down" if each.is_down else "attention") for each in status.findings]
    rated += [(each, "note") for each in status.notes]
    counts = Counter((each.code, severity, each.node or "") for each, severity in rated)
    for labels, count in counts.items():
        found.add_metric(labels, count)
    yield found
    yield _heavy_streams(status)
    yield GaugeMetricFamily(
        "cute_appends_refused",
        "The leader refuses appends for lack of disk space. Investigate when it is not 0.",
        value=any(each.code == "appends_refused" for each in status.findings),
    )


def _heavy_streams(status: ClusterStatus) -> Metric:
    heavy = GaugeMetricFamily(
        "cute_heavy_stream",
        "Always 1, for the few streams that alerts name. The resource is disk, for the largest and"
        " fastest-growing ones; or requests, polls or connections, while these are scarce.",
        labels=("resource", "stream"),
    )
    disk = status.stream_usage
    for resource, streams in {
        "disk": disk and disk.largest | disk.growing,
        "requests": status.overload and status.overload.streams,
        "polls": status.polls and status.polls.streams,
        "connections": status.connections and status.connections.streams,
    }.items():
        for stream in streams or ():
            heavy.add_metric((resource, stream), 1)
    return heavy


def voter_metrics(status: ClusterStatus) -> Iterator[Metric]:
    voting = [node for node in status.nodes if node.role == "voter"]
    heard = [node for node in voting if node.connected]
    yield GaugeMetricFamily(
        "cute_voters", "Nodes that count towards the quorum.", value=len(voting)
    )
    yield GaugeMetricFamily(
        "cute_voters_heard",
        "Voters that this node hears from, including itself. Investigate when only a bare majority"
        " is left.",
        value=len(heard),
    )


def peer_metrics(status: ClusterStatus) -> Iterator[Metric]:
    connected = GaugeMetricFamily(
        "cute_peer_connected", "A connection to the peer is open.", labels=("peer",)
    )
    match = GaugeMetricFamily(
        "cute_peer_match_index",
        "Newest entry that is durable on the peer; known only to the leader. Investigate when it"
        " keeps lagging.",
        labels=("peer",),
    )
    clocks = GaugeMetricFamily(
        "cute_clock_offset_seconds",
        "How far the node's wall clock is ahead of the majority's.",
        labels=("node",),
    )
    for node in status.nodes:
        if node.clock_offset_ms is not None:
            clocks.add_metric((node.id,), node.clock_offset_ms / 1000)
        if node.id == status.node:
            continue
        connected.add_metric((node.id,), node.connected)
        if node.match_index is not None:
            match.add_metric((node.id,), node.match_index)
    yield connected
    yield match
    yield clocks
    yield GaugeMetricFamily(
        "cute_other_cluster_nodes",
        "Current and former members that connect with another cluster's id. Investigate when it is"
        " not 0.",
        value=len(status.other_clusters),
    )


def follower_metrics(status: ClusterStatus) -> Iterator[Metric]:
    seconds = GaugeMetricFamily(
        "cute_follower_behind_seconds",
        "Age of the oldest committed entry that the peer lacks; known only to the leader. This much"
        " time of appends would be lost if only the peer survived. Investigate above a minute.",
        labels=("peer",),
    )
    size = GaugeMetricFamily(
        "cute_follower_behind_bytes",
        "Size of the committed entries that the peer lacks; known only to the leader.",
        labels=("peer",),
    )
    for node in status.nodes:
        if node.id != status.node and node.behind_ms is not None and node.behind_bytes is not None:
            seconds.add_metric((node.id,), node.behind_ms / 1000)
            size.add_metric((node.id,), node.behind_bytes)
    yield seconds
    yield size
