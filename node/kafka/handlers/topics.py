"""CreateTopics, DeleteTopics and CreatePartitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

from cute_logger.replication.errors import unknown_stream
from cute_logger.replication.model.partitions import PARTITIONS_MAX

from ...requests.writes.late_writes import check_on_leader, note_own_change
from ..broker import Cluster
from ..calls import Call, deduplicate
from ..partitions import NO_ID
from ..protocol.errors import (
    INVALID_PARTITIONS,
    INVALID_REPLICATION_FACTOR,
    INVALID_REQUEST,
    INVALID_TOPIC,
    TOPIC_EXISTS,
    Refusal,
    controller_refusal_of,
)
from ..protocol.fields import Values
from ..shared_writes import Target, existing_topic, refuse_if_missing, write_together
from .settings import describe_settings, to_stream_config


async def create_topics(call: Call) -> Values:
    topics = call.fields["topics"]
    counts = Counter(topic["name"] for topic in topics)
    cluster = call.broker.cluster

    async def create(call: Call, topic: Values) -> Values:
        if counts[topic["name"]] > 1:
            raise Refusal(INVALID_REQUEST, f"duplicate topic: listed {counts[topic['name']]} times")
        return await _create(call, topic, cluster)

    return {"topics": await _for_each_topic(call, deduplicate(topics, "name"), create, _new_topic)}


async def delete_topics(call: Call) -> Values:
    topics = call.fields["topics"] or [{"name": name} for name in call.fields["names"] or ()]
    return {"topics": await _for_each_topic(call, topics, _delete, existing_topic)}


async def create_partitions(call: Call) -> Values:
    topics = call.fields["topics"]
    return {"topics": await _for_each_topic(call, topics, _add_partitions, _new_topic)}


def _new_topic(call: Call, topic: Values) -> Target:
    return Target(topic["name"], _requested_count(call, topic))


def _requested_count(call: Call, topic: Values) -> int:
    count: int = topic["partition_count"]
    if count == -1:
        return len(topic["assignments"] or ()) or call.broker.partition_count
    return count


async def _for_each_topic(
    call: Call,
    topics: list[Values],
    handle: Callable[[Call, Values], Awaitable[Values]],
    target_of: Callable[[Call, Values], Target],
) -> list[Values]:
    """Return the response of `handle`, or an error, for each topic."""

    async def write(topic: Values) -> Values:
        response = {"name": topic["name"], "id": topic.get("id", NO_ID)}
        try:
            response["name"] = call.name_of(topic)
            response |= await handle(call, topic | response)
        except Exception as error:
            refusal = controller_refusal_of(error)
            response |= {"error": refusal.number, "message": refusal.detail}
        return response

    return await write_together(topics, write, partial(target_of, call))


async def _create(call: Call, topic: Values, cluster: Cluster) -> Values:
    """Create a topic.

    Of explicit replica assignments only the count is used, as the number of partitions: every node
    stores every partition.
    """
    topics, name = call.broker.topics, topic["name"]
    if not topics.is_name(name):
        raise Refusal(INVALID_TOPIC, "topic name must be 1 to 249 characters of [A-Za-z0-9._-]")
    call.check("write", stream=name)
    replicas = topic["replica_count"]
    voters = len(cluster.voters)
    given = {setting["name"]: setting["value"] for setting in topic["settings"]}
    config = to_stream_config(given, voters)
    if config["immutable"]:  # this cannot be undone
        call.caller.check("admin")
    count = _requested_count(call, topic)
    check_count(count)
    # Tools copy another topic's number of replicas, which may include the learners.
    if replicas != -1 and not 1 <= replicas <= voters + len(cluster.learners):
        raise Refusal(
            INVALID_REPLICATION_FACTOR,
            f"expected a replication factor of 1 to {voters} (the voters), got {replicas}",
        )
    if topics.count(name):
        raise Refusal(TOPIC_EXISTS, f"topic {name} already exists")
    topic_id = NO_ID
    if not call.fields["only_check"]:
        check_on_leader(call.write, name, effect="creates")
        if await topics.create(name, count, config, call.timeout_s):
            note_own_change(call.write, name)
        topic_id = topics.id_of(name)
    return {
        "id": topic_id,
        "partition_count": count,
        "replica_count": voters,
        "settings": describe_settings(
            config, voters, call.broker.context.live_replica().status.feature_level
        ),
    }


def check_count(count: int) -> None:
    if not 1 <= count <= PARTITIONS_MAX:
        raise Refusal(INVALID_PARTITIONS, f"expected 1 to {PARTITIONS_MAX} partitions, got {count}")


async def _delete(call: Call, topic: Values) -> Values:
    call.check("admin", stream=topic["name"])
    topics, name = call.broker.topics, topic["name"]
    await refuse_if_missing(call, partial(call.broker.context.live_replica().reads.find, name))
    check_on_leader(call.write, name)
    topic_id = topics.id_of(name) if topics.count(name) else NO_ID
    await topics.delete(name, call.timeout_s)
    note_own_change(call.write, name)
    return {"id": topic_id}


async def _add_partitions(call: Call, topic: Values) -> Values:
    topics, name, count = call.broker.topics, topic["name"], topic["partition_count"]
    call.check("admin", stream=name)
    check_count(count)
    there = topics.count(name)
    if not there:
        raise unknown_stream(name)
    if count <= there:
        raise Refusal(
            INVALID_PARTITIONS,
            f"{name} has {there} partitions: expected a higher count, got {count}",
        )
    topics.check_compaction(name, count)
    if not call.fields["only_check"]:
        check_on_leader(call.write, name)
        await topics.add_partitions(name, count, call.timeout_s)
    return {}
