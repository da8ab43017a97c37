"""Metrics of a cluster's members, as a node knows them: voters, connections, clocks."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from cute_logger.replication.model.cluster_status import ClusterStatus


def voter_metrics(status: ClusterStatus) -> Iterator[Metric]:
    voting = [node for node in status.nodes if node.role == "voter"]
    heard = [node for node in voting if node.connected]
    short = [node.id for node in voting if node.disk_is_short]
    roomy = sum(node.id not in short for node in heard)
    is_refused = status.leader in short or (bool(short) and 2 * roomy <= len(voting))
    yield GaugeMetricFamily(
        "cute_voters", "Nodes that count towards the quorum.", value=len(voting)
    )
    yield GaugeMetricFamily(
        "cute_voters_heard",
        "Voters that this node hears from, including itself. Investigate when only a bare majority"
        " is left.",
        value=len(heard),
    )
    yield GaugeMetricFamily(
        "cute_appends_refused",
        "The disk of the leader, or of a majority, is low on space. Investigate when it is not 0.",
        value=status.leader is not None and is_refused,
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
