"""FindCoordinator, and listing, describing and deleting groups."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from itertools import groupby

from cute_logger.replication.errors import ReplicationError, UnknownGroup
from cute_logger.replication.runtime.steps import in_steps, sorted_in_steps

from ...requests.problems import Problem
from ...requests.writes.late_writes import check_on_leader
from ..calls import Call
from ..groups.consumer_group import Consumer, ConsumerGroup
from ..groups.coordinator import AnyGroup
from ..groups.group import EMPTY, STABLE, SYNCING
from ..groups.member import classic_metadata
from ..job_queues import check_queue_kept
from ..listings import Listing, describe_each
from ..protocol.errors import (
    COORDINATOR_LOAD_IN_PROGRESS,
    COORDINATOR_NOT_AVAILABLE,
    NON_EMPTY_GROUP,
    NONE,
    Refusal,
    group_refusal_of,
)
from ..protocol.fields import Values
from ..shared_writes import Target, refuse_if_missing, write_together
from .consumer_groups import describe_member

_SEVERAL_SINCE = 4
"""First version of FindCoordinator that asks for several groups."""
_GROUPS_PER_STEP = 1_000
_DEAD = "Dead"
_CONFIRM_S = 1.0
_STREAMS_PER_PARTITION = 200
"""Number of streams that a group's deletion searches in the time of a change to one partition."""


async def find_coordinator(call: Call) -> Values:
    """Return the Raft leader, which coordinates every group; without one, possibly a referral."""
    broker = call.broker
    found: list[Values] = []
    # A node that is starting responds too: a closed connection stops aiokafka's producer.
    with suppress(Problem, ReplicationError):
        await broker.wait_for_leader(call.queued_s, catch_up=False)
        cluster = broker.cluster
        found = [node._asdict() for node in cluster.nodes if node.id == cluster.leader]
        if not found and (other := call.referrals.choose()) is not None:
            found = [other._asdict()]
    response = found[0] if found else {"id": -1, "host": "", "port": -1}
    if not found:
        response |= {"error": COORDINATOR_NOT_AVAILABLE, "message": "no leader is available"}
    if call.version < _SEVERAL_SINCE:
        return response
    return {"coordinators": [response | {"name": name} for name in call.fields["names"]]}


async def list_groups(call: Call) -> Values | Listing:
    """List the groups that have members or committed offsets; only the leader lists any.

    Clients join the lists of all nodes, so a follower's empty list needs a confirmed leader.
    """
    if not call.broker.is_leading:
        try:
            await call.broker.context.live_replica().reads.confirm_leader(timeout_s=_CONFIRM_S)
        except ReplicationError:
            return {"error": COORDINATOR_LOAD_IN_PROGRESS}
        await call.broker.wait_caught_up()  # this node may have been elected meanwhile
    if not call.broker.is_leading:
        return {}
    try:
        call.broker.coordinator.check_leading()
    except Refusal:
        return {"error": COORDINATOR_NOT_AVAILABLE}
    states = frozenset(map(str.lower, call.fields["states"]))
    types = frozenset(map(str.lower, call.fields["types"]))
    return Listing({"groups": _listed_groups(call, states, types)}, (states, types))


async def _listed_groups(
    call: Call, states: frozenset[str], types: frozenset[str]
) -> AsyncIterator[Values]:
    await call.broker.coordinator.load_all()
    loaded = call.broker.coordinator.groups()
    used = {name: group for name, group in loaded.items() if not _is_unused(group)}
    names = await sorted_in_steps([*call.broker.context.live_replica().groups.names(), *used])
    distinct = (name for name, _ in groupby(names))
    async for step in in_steps(distinct, _GROUPS_PER_STEP):
        for name in step:
            group = used.get(name)
            state = EMPTY if group is None else group.state
            kind = "consumer" if isinstance(group, ConsumerGroup) else "classic"
            is_selected = (not states or state.lower() in states) and (not types or kind in types)
            if is_selected and call.caller.may("read", group=name):
                protocol_type = "" if group is None else group.protocol_type
                yield {"group": name, "protocol_type": protocol_type, "state": state, "type": kind}


def _is_unused(group: AnyGroup) -> bool:
    """Return whether no member has ever joined: any request loads the group that it names."""
    return not (group.generation or group.members)


async def describe_groups(call: Call) -> Listing:
    names = tuple(dict.fromkeys(call.fields["groups"]))
    return Listing({"groups": describe_each(names, partial(_describe_group, call))}, names)


def _describe_group(call: Call, name: str) -> Values:
    try:
        call.check("read", group=name)
        group = call.broker.coordinator.get(name)
        if group is None or _is_unused(group):
            call.broker.context.live_replica().groups.check_exists(name)
            return {"group": name, "state": EMPTY}
    except UnknownGroup:
        return {"group": name, "state": _DEAD}
    except Exception as error:
        return {"group": name, "error": group_refusal_of(error).number}
    protocol, state = group.protocol or "", group.state
    head = {"group": name, "protocol_type": group.protocol_type, "protocol": protocol}
    if isinstance(group, ConsumerGroup):  # Kafka reports it as dead, which misleads older tools
        return head | {
            "state": state if state in (EMPTY, STABLE) else SYNCING,
            "members": [_as_classic(call, member) for member in group.members.values()],
        }
    return head | {
        "state": state,
        "members": [
            {
                "member": member.id,
                "instance": member.instance,
                "client": member.client,
                "host": f"/{member.host}",
                "metadata": [member.protocols.get(protocol, b"")],
                "assignment": [member.assignment],
            }
            for member in (each.row for each in group.members.values())
        ],
    }


def _as_classic(call: Call, member: Consumer) -> Values:
    described = describe_member(call, member)
    return described | classic_metadata(described["topics"], described["assignment"]["topics"])


async def delete_groups(call: Call) -> Values:
    async def delete(name: str) -> Values:
        return {"group": name, "error": await _delete_group(call, name)}

    cost = call.broker.context.live_replica().groups.stream_count() // _STREAMS_PER_PARTITION
    names = call.fields["groups"]
    return {"groups": await write_together(names, delete, lambda name: Target(name, cost))}


async def _delete_group(call: Call, name: str) -> int:
    """Delete a group; return Kafka's error code."""
    groups = call.broker.context.live_replica().groups
    try:
        call.check("admin", group=name)
        if call.write.has_waited_in_stall():
            check_on_leader(call.write, *await groups.streams_of(name))
        call.broker.coordinator.check_leading()
        for stream in groups.queues_of(name):
            check_queue_kept(call.broker, name, stream, None, NON_EMPTY_GROUP)
        was_there = await call.broker.coordinator.remove(name)
        if not call.write.has_waited_in_stall():  # else a barrier would outdate the check
            await refuse_if_missing(call, partial(groups.check_stored, name))
        await groups.delete(name, timeout_s=call.timeout_s)
    except UnknownGroup as error:
        return NONE if was_there else group_refusal_of(error).number
    except Exception as error:
        return group_refusal_of(error).number
    return NONE
