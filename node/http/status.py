"""The cluster's status as a caller may see it, with the facts that the replica does not have."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from cute_logger.common.health.status import MEMORY_LIMIT, ClusterInfo, LimitInfo
from cute_logger.replication.state.tokens import TokenMode

from ..requests.activity.slow_readers import slow_readers
from ..requests.admission.access import EXPIRES_SOON_MS, Caller
from ..requests.admission.load_tally import slot_usage
from ..requests.context import Context

LETTER_STREAMS_MAX = 20


def assessed_status(context: Context, caller: Caller) -> ClusterInfo:
    """Return the status with its verdict. Raises Problem `not_ready`."""
    return assess_for(context, full_status(context), caller)


def full_status(context: Context) -> ClusterInfo:
    """Return all facts, whoever may see them, without a verdict. Raises Problem `not_ready`."""
    return _with_server_facts(context.live_replica().status.cluster(), context)


def assess_for(context: Context, full: ClusterInfo, caller: Caller) -> ClusterInfo:
    """Return the caller's part of a `full_status`, with its verdict.

    The findings are computed last, so that they reveal only what the caller may see.
    """
    status = _visible_to(caller, full)
    if status.dead_letters:
        most_letters = Counter(status.dead_letters).most_common(LETTER_STREAMS_MAX)
        status = replace(status, dead_letters=dict(most_letters))
    found = context.live_replica().status.assess(status)
    return replace(
        status,
        verdict=found.verdict,
        may_fail=found.may_fail,
        findings=found.findings,
        notes=found.notes,
    )


def _with_server_facts(status: ClusterInfo, context: Context) -> ClusterInfo:
    if context.certificates is not None:
        current = context.certificates.current
        status = replace(
            status,
            certificate_fault=context.certificates.files_fault or None,
            certificate_ends={name: int(end * 1000) for name, end in current.ends.items()},
            certificate_expires_at=current.chain[0].expires_at,
            certificates=current.chain,
        )
    expiring, replaced = context.access.split_expiries(EXPIRES_SOON_MS)
    load, config = context.load, context.config
    connections_max = min(config.connections_max, context.shares.connections)
    return replace(
        status,
        log_problems=context.log_tally.problems(),
        expiring_tokens=expiring,
        short_lived_tokens=context.access.short_lived(expiring),
        replaced_tokens=replaced,
        tokens_are_off=context.live_replica().tokens.mode is TokenMode.WAIVED,
        overload=load.overload(),
        slow_readers=slow_readers(context.responses, context.activity),
        polls=slot_usage(len(context.readers), config.polls_max, context.readers.streams),
        connections=slot_usage(
            context.connections.count, connections_max, load.connections.values()
        ),
        stream_usage=context.live_replica().stream_sizes.usage(),
        dead_letters=context.live_replica().letter_counts.by_stream(),
    )


def _visible_to(caller: Caller, status: ClusterInfo) -> ClusterInfo:
    """Return the status without the streams, groups and tokens that the caller may not see."""
    if caller.may("admin"):
        return status

    def readable[T](by_stream: dict[str, T]) -> dict[str, T]:
        return {name: each for name, each in by_stream.items() if caller.may("read", stream=name)}

    def own(by_token: dict[str, int]) -> dict[str, int]:
        return {name: each for name, each in by_token.items() if name == caller.name}

    if (shortage := status.space_shortage) and not caller.may("read", stream=shortage.stream):
        shortage = replace(shortage, stream=None)
    if usage := status.stream_usage:
        usage = replace(
            usage,
            largest=readable(usage.largest),
            growing=readable(usage.growing),
            without_retention=readable(usage.without_retention),
        )
    if slow := status.slow_readers:
        slow = replace(slow, tokens=own(slow.tokens), addresses={})
    overload, polls, connections = status.overload, status.polls, status.connections
    return replace(
        status,
        limits=[*_visible_limits(status, caller)],
        removed_jobs=[
            each
            for each in status.removed_jobs
            if caller.may("read", stream=each.stream, group=each.group)
        ],
        space_shortage=shortage,
        stalled_work=[
            each for each in status.stalled_work if caller.may("read", stream=each.stream)
        ],
        stream_usage=usage,
        overload=overload and replace(overload, streams=readable(overload.streams)),
        slow_readers=slow,
        polls=polls and replace(polls, streams=readable(polls.streams)),
        connections=connections and replace(connections, streams=readable(connections.streams)),
        dead_letters=readable(status.dead_letters),
        split_topics=readable(status.split_topics),
        log_problems=readable(status.log_problems),
        expiring_tokens=own(status.expiring_tokens),
        replaced_tokens=own(status.replaced_tokens),
        short_lived_tokens=[name for name in status.short_lived_tokens if name == caller.name],
    )


def _visible_limits(status: ClusterInfo, caller: Caller) -> Iterator[LimitInfo]:
    for limit in status.limits:
        if caller.may("read", stream=limit.owner.get("stream"), group=limit.owner.get("group")):
            yield limit
        elif limit.name == MEMORY_LIMIT:  # it refuses this caller's writes too
            yield replace(limit, owner={})
