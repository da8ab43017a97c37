"""ApiVersions, DescribeCluster and Metadata."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from cute_logger.replication.errors import NoLeader, NotLeader, OutcomeUnknown
from cute_logger.replication.model.partitions import partition_name

from ...stream_settings import complete_stream_config
from ..audit_events import audit_creation
from ..broker import Cluster
from ..calls import Call, deduplicate
from ..clients import software_of
from ..fenced import reset, reset_if_fenced
from ..partitions import NO_ID, SYSTEMS
from ..protocol.errors import (
    INVALID_TOPIC,
    LEADER_NOT_AVAILABLE,
    NONE,
    TOPIC_AUTHORIZATION_FAILED,
    UNKNOWN_TOPIC_OR_PARTITION,
    UNSUPPORTED_VERSION,
    Refusal,
)
from ..protocol.fields import Values
from ..protocol.messages import MESSAGES, METADATA
from .relay import forward_to_leader

_INTERNAL: Final = (*SYSTEMS, "__consumer_offsets", "__share_group_state", "__transaction_state")
"""Topics reported as internal, which clients omit from listings and pattern subscriptions."""
_TOPICS_PER_STEP: Final = 1000
"""Topics described per iteration of the event loop, so that Raft runs in between."""


async def api_versions(call: Call) -> Values:
    """Handle ApiVersions. `call.fields` is empty if the request's own version is unsupported."""
    call.software = software_of(call.version, call.fields)
    if call.broker.context.fitness.unfit == "not_a_member":
        await reset(call)  # librdkafka tries another broker now, but would report a later reset
    return {
        "error": NONE if call.fields else UNSUPPORTED_VERSION,
        "keys": [
            {"key": message.key, "oldest": message.oldest, "newest": message.newest}
            for message in MESSAGES.values()
        ],
    }


async def describe_cluster(call: Call) -> Values:
    cluster = call.broker.cluster
    return {
        "endpoints": call.fields["endpoints"],
        "cluster": call.broker.context.live_replica().status.cluster_id or "",
        "controller": cluster.leader,
        "brokers": [node._asdict() for node in cluster.nodes],
    }


async def metadata(call: Call) -> Values | None:
    """Describe brokers, leader and topics; create missing topics if the client asks for that."""
    broker, wanted = call.broker, call.fields["topics"]
    if broker.context.fitness.unfit == "not_a_member":
        await reset(call)  # clients keep asking a broker that responds
    if broker.context.fitness.unfit == "stalled" and not broker.is_leading:
        # Its own topics and epochs may be old, and a reset would fail a client that is starting.
        if response := await forward_to_leader(call, MESSAGES[METADATA]):
            return response
        await reset(call)
    await broker.wait_for_leader(call.queued_s, catch_up=True)
    await reset_if_fenced(call)  # a node that has just started may have been fenced meanwhile
    if call.consumer.reads_here and broker.context.live_replica().status.leader_id is None:
        # Clients ask the broker that they are connected to. From a follower that is cut off, its
        # consumers would never learn of the leader, and would forget the other brokers.
        call.close("this follower knows no leader for its consumer")
        return None
    is_listing = wanted is None or (not wanted and call.version == 0)
    pending = set[str]()
    if is_listing:
        names = broker.topics.names()
        wanted = [{"name": name} for name in names if call.caller.may("read", stream=name)]
    else:
        wanted = deduplicate(wanted, "name", "id")
        missing = _missing_topics(call, [topic["name"] for topic in wanted])
        is_for_leader = missing and not broker.is_leading
        if is_for_leader and (response := await forward_to_leader(call, MESSAGES[METADATA])):
            return response
        pending = await _create_topics(call, missing)
    cluster, topics = broker.cluster, list[Values]()
    for topic in wanted:
        if topics and not len(topics) % _TOPICS_PER_STEP:
            await asyncio.sleep(0)
            cluster = broker.cluster  # a partition's leader must match its epoch
        topics.append(_describe_topic(call, cluster, topic, pending))
    if is_listing:  # omit the topics that were deleted between two steps
        topics = [each for each in topics if each.get("error") != UNKNOWN_TOPIC_OR_PARTITION]
    response = {
        "brokers": [node._asdict() for node in cluster.nodes],
        "cluster": broker.context.live_replica().status.cluster_id,
        "controller": cluster.leader,
        "topics": topics,
    }
    if cluster.leader < 0 and broker.may_have_better_node:
        call.needs_other_node = not call.referrals.amend_metadata(
            call.fields, response, call.quirks, is_listing=is_listing
        )
    elif pending and cluster.leader >= 0:  # this node cannot reach the leader's client port
        call.needs_other_node = True
    return response


async def _create_topics(call: Call, names: list[str]) -> set[str]:
    """Create topics with the default settings; return those that have to wait for a leader."""
    broker, created = call.broker, list[str]()
    with suppress(NoLeader, NotLeader, OutcomeUnknown):
        for name in names:
            config = complete_stream_config({})
            await broker.topics.create(name, broker.partition_count, config, call.timeout_s)
            created.append(name)
    await audit_creation(call, created)
    return set(names).difference(created)


def _missing_topics(call: Call, names: list[str | None]) -> list[str]:
    """Return the requested topics that do not exist and may be created automatically."""
    topics, caller = call.broker.topics, call.caller
    return [
        name
        for name in names
        if call.fields["may_create"]
        and name is not None
        and topics.is_name(name)
        and name not in SYSTEMS
        and not topics.count(name)
        and caller.may("write", stream=name)
    ]


def _describe_topic(call: Call, cluster: Cluster, wanted: Values, pending: set[str]) -> Values:
    broker = call.broker
    try:
        name = call.name_of(wanted)
    except Refusal as refusal:
        return {"name": None, "id": wanted["id"], "error": refusal.number}
    topic = {"name": name, "id": NO_ID, "is_internal": name in _INTERNAL}
    if not broker.topics.is_name(name):
        return topic | {"error": INVALID_TOPIC}
    if not call.caller.may("read", stream=name):
        return topic | {"error": TOPIC_AUTHORIZATION_FAILED}
    count = broker.topics.count(name)
    if not count:
        return topic | {
            "error": LEADER_NOT_AVAILABLE if name in pending else UNKNOWN_TOPIC_OR_PARTITION
        }
    topic["id"], alive = broker.topics.id_of(name), [node.id for node in cluster.nodes]
    offline = [voter for voter in cluster.voters if voter not in alive]
    learners = cluster.learners if call.quirks.reads_only_from_replicas else []
    # A learner does not replace a voter in a tool's check against min.insync.replicas.
    in_sync = [voter for voter in cluster.voters if voter in alive] + ([] if offline else learners)
    partition = {
        "error": LEADER_NOT_AVAILABLE if cluster.leader < 0 else NONE,
        "leader": cluster.leader,
        "replicas": cluster.voters + learners,
        "in_sync": in_sync,
        "offline": offline,
    }
    epochs = (broker.topics.leader_epoch(partition_name(name, index)) for index in range(count))
    topic["partitions"] = [
        partition | {"index": index, "leader_epoch": epoch} for index, epoch in enumerate(epochs)
    ]
    return topic
