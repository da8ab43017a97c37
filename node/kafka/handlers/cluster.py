"""ApiVersions, DescribeCluster and Metadata."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from functools import partial
from itertools import accumulate, compress
from typing import Final

from cute_logger.common.partitions import stored_partition
from cute_logger.replication.errors import LimitReached, NoLeader, NotLeader, OutcomeUnknown
from cute_logger.replication.runtime.steps import in_steps, next_step, sorted_in_steps

from ...requests.writes.late_writes import LateWrite, check_on_leader
from ...stream_settings import complete_stream_config
from ..audit_events import create_with_audit
from ..broker import Cluster
from ..calls import Call, deduplicate
from ..clients import software_of
from ..fenced import reset, reset_if_awaiting_voters, reset_if_fenced
from ..listings import Listing
from ..partitions import NO_ID, SYSTEMS
from ..protocol.errors import (
    INVALID_TOPIC,
    LEADER_NOT_AVAILABLE,
    NONE,
    POLICY_VIOLATION,
    TOPIC_AUTHORIZATION_FAILED,
    UNKNOWN_TOPIC_OR_PARTITION,
    UNSUPPORTED_VERSION,
    Refusal,
)
from ..protocol.fields import Values
from ..protocol.messages import MESSAGES, METADATA
from ..shared_writes import Target, write_together
from .relay import forward_to_leader

_INTERNAL: Final = (*SYSTEMS, "__consumer_offsets", "__share_group_state", "__transaction_state")
"""Topics reported as internal, which clients omit from listings and pattern subscriptions."""
_TOPICS_PER_STEP: Final = 250
"""Topics described per iteration of the event loop, so that Raft runs in between."""
_SHORT_PARTITIONS: Final = 250
"""Most partitions of a response that waits for no other."""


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


async def metadata(call: Call) -> Values | Listing | None:
    """Describe brokers, leader and topics; create missing topics if client and leader agree."""
    broker, wanted = call.broker, call.fields["topics"]
    if broker.context.fitness.unfit == "not_a_member":
        await reset(call)  # clients keep asking a broker that responds
    if broker.context.fitness.unfit == "stalled" and not broker.is_leading:
        # Its own topics and epochs may be old, and a reset would fail a client that is starting.
        if response := await forward_to_leader(call, MESSAGES[METADATA]):
            return response
        await reset(call)
    is_outdated = broker.follower_reads.is_catching_up  # it may lack its consumers' topics
    if is_outdated and (response := await forward_to_leader(call, MESSAGES[METADATA])):
        return response
    await broker.wait_for_leader(call.queued_s, catch_up=True)
    await reset_if_fenced(call)  # a node that has just started may have been fenced meanwhile
    await reset_if_awaiting_voters(call)  # or may have opened a restored folder
    if call.consumer.reads_here and broker.context.live_replica().status.leader_id is None:
        # Clients ask the broker that they are connected to. From a follower that is cut off, its
        # consumers would never learn of the leader, and would forget the other brokers.
        call.close("this follower knows no leader for its consumer")
        return None
    is_listing = wanted is None or (not wanted and call.version == 0)
    uncreated = dict[str, int]()
    if is_listing:
        wanted = None
    else:
        wanted = deduplicate(wanted, "name", "id")
        missing: list[str] = []
        async for step in in_steps(wanted, _TOPICS_PER_STEP):
            missing += _missing_topics(call, [topic["name"] for topic in step])
        is_for_leader = missing and not broker.is_leading
        if is_for_leader and (response := await forward_to_leader(call, MESSAGES[METADATA])):
            return response
        uncreated = await _create_topics(call, missing)
    return await _metadata_listing(call, wanted, uncreated)


async def _metadata_listing(
    call: Call, wanted: list[Values] | None, uncreated: dict[str, int]
) -> Listing:
    """Return the response for the `wanted` topics, or for all."""
    broker = call.broker
    status = broker.context.live_replica().status
    if status.leader_id is None:
        await next_step()  # a referral may visit every topic
    cluster = broker.cluster
    leadership = status.term, status.leader_id
    response: Values = {
        "brokers": [node._asdict() for node in cluster.nodes],
        "cluster": status.cluster_id,
        "controller": cluster.leader,
    }
    referral: Values = {}
    if cluster.leader < 0 and broker.may_have_better_node:
        referral = _refer_to_other_node(call, response, wanted)
    elif LEADER_NOT_AVAILABLE in uncreated.values() and cluster.leader >= 0:
        call.needs_other_node = True  # this node cannot reach the leader's client port

    async def topics() -> AsyncIterator[Values]:
        known_leadership = leadership
        partition = _partition_fields(call, cluster) | referral
        async for topic in _requested_topics(call, wanted):
            if known_leadership != (status.term, status.leader_id):  # a leader must match its epoch
                known_leadership = status.term, status.leader_id
                partition = _partition_fields(call, broker.cluster)
            described = _describe_topic(call, partition, topic, uncreated)
            # A listing omits the topics that were deleted meanwhile, and the forbidden ones.
            if wanted is not None or "error" not in described:
                yield described

    values = response | {"topics": topics()}
    if wanted is None:
        return Listing(values, repr((response, _partition_fields(call, cluster), referral)))
    return Listing(values, is_narrow=True, is_short=_is_short(call, wanted))


async def _requested_topics(call: Call, wanted: Iterable[Values] | None) -> AsyncIterator[Values]:
    if wanted is None:
        wanted = ({"name": name} for name in await sorted_in_steps(call.broker.topics.names()))
    async for step in in_steps(wanted, _TOPICS_PER_STEP):
        for topic in step:
            yield topic


def _refer_to_other_node(call: Call, response: Values, wanted: list[Values] | None) -> Values:
    """Amend a response without a leader; return the fields to change in all its partitions."""
    topics = ({"name": name} for name in call.broker.topics.names()) if wanted is None else wanted
    changes: Values = {}
    # One topic stands in for all, which are described later.
    if any(_visible_partitions(call, topic) for topic in topics):
        response["topics"] = [{"partitions": [changes]}]
    else:
        response["topics"] = [{}] if wanted else []
    call.needs_other_node = not call.referrals.amend_metadata(
        call.fields, response, call.quirks, is_listing=wanted is None
    )
    return changes


def _is_short(call: Call, wanted: list[Values]) -> bool:
    counts = (_visible_partitions(call, topic) or 1 for topic in wanted)
    return all(total <= _SHORT_PARTITIONS for total in accumulate(counts))


def _visible_partitions(call: Call, topic: Values) -> int:
    """Return the number of partitions that the response has for a requested topic."""
    try:
        name = call.name_of(topic)
    except Refusal:
        return 0
    is_visible = call.broker.topics.is_name(name) and call.caller.may("read", stream=name)
    return call.broker.topics.count(name) if is_visible else 0


async def _create_topics(call: Call, names: list[str]) -> dict[str, int]:
    """Create topics with the default settings; return the error of each that was not created."""
    broker = call.broker
    if not broker.context.config.kafka_auto_create_topics:
        # A follower that could not ask the leader does not know that the topics are missing.
        return {} if broker.is_leading else dict.fromkeys(names, LEADER_NOT_AVAILABLE)
    failures: list[Exception] = []

    async def create(name: str) -> bool:
        if failures:
            return False
        try:
            check_on_leader(call.write, name, effect="creates")
            count, config = broker.partition_count, complete_stream_config({})
            propose = partial(broker.topics.create, name, count, config, call.timeout_s)
            await create_with_audit(call, name, propose)
        except Exception as error:
            failures.append(error)
            return False
        return True

    results = await write_together(names, create, lambda name: Target(name, broker.partition_count))
    if not failures:
        return {}
    uncreated = set(names).difference(compress(names, results))
    if isinstance(failures[0], NoLeader | NotLeader | OutcomeUnknown | LateWrite):
        return dict.fromkeys(uncreated, LEADER_NOT_AVAILABLE)
    if isinstance(failures[0], LimitReached):
        return dict.fromkeys(uncreated, POLICY_VIOLATION)
    raise failures[0]


def _missing_topics(call: Call, names: list[str | None]) -> list[str]:
    """Return the requested topics that do not exist, and that the client wants and may create."""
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


def _describe_topic(
    call: Call, partition: Values, wanted: Values, uncreated: dict[str, int]
) -> Values:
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
        return topic | {"error": uncreated.get(name, UNKNOWN_TOPIC_OR_PARTITION)}
    topic["id"] = broker.topics.id_of(name)
    epochs = (broker.topics.leader_epoch(stored_partition(name, index)) for index in range(count))
    topic["partitions"] = [
        partition | {"index": index, "leader_epoch": epoch} for index, epoch in enumerate(epochs)
    ]
    return topic


def _partition_fields(call: Call, cluster: Cluster) -> Values:
    """Return the fields that are equal in all partitions."""
    alive = [node.id for node in cluster.nodes]
    offline = [voter for voter in cluster.voters if voter not in alive]
    learners = cluster.learners if call.quirks.reads_only_from_replicas else []
    # A learner does not replace a voter in a tool's check against min.insync.replicas.
    in_sync = [voter for voter in cluster.voters if voter in alive] + ([] if offline else learners)
    return {
        "error": LEADER_NOT_AVAILABLE if cluster.leader < 0 else NONE,
        "leader": cluster.leader,
        "replicas": cluster.voters + learners,
        "in_sync": in_sync,
        "offline": offline,
    }
