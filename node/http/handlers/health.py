"""GET /livez and /readyz: is the process alive, and can it serve?"""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from aiohttp import web

from cute_logger.replication.levels import BASE_LEVEL
from cute_logger.replication.model.metrics import DamagedPlace

from ...requests.admission import fitness
from ...requests.context import Context
from ...requests.problems import Problem
from ..request import Request
from ..responses import respond

DAMAGED_MAX: Final = 10
"""Maximum number of damaged ranges in a response."""


class Alive(msgspec.Struct):
    status: Literal["alive"] = "alive"
    """Always `alive`."""


class Ready(msgspec.Struct, omit_defaults=True):
    status: Literal["ready"]
    """Always `ready`; a node that is not ready responds with a problem."""
    damaged: list[DamagedPlace] = []
    """The first ten damaged ranges that are being repaired."""
    lag_ms: int | None = None
    """Time since the last contact with a leader; only on a learner that has no leader."""


async def livez(request: Request) -> web.Response:
    """Check that the process is alive.

    Responds during recovery too, and while the node stops.
    """
    return respond(request, Alive())


async def readyz(request: Request) -> web.Response:
    """Check that the node has a leader, has caught up, and is not stalled.

    After a restore or forced recovery, a majority of the voters must also have joined.

    If not, `reason` says why, and `waits_for` names the required nodes that are missing. A node
    that is repairing damaged records serves all other records, and lists the damage as `damaged`. A
    learner that has lost its leader stays ready for local reads, and reports `lag_ms`. On a node
    that requires tokens, only admins get details.
    """
    context = request.context
    reason = why_not_ready(context)
    lag_ms = None
    if reason in ("no_leader", "stalled") and context.live_replica().status.is_standing_copy:
        status = context.live_replica().status
        reason, lag_ms = None, status.lag_ms if status.leader_id is None else None
    if not request.caller.may("admin"):
        if reason is not None:
            raise Problem("not_ready", "this node is not ready")
        return respond(request, Ready("ready"))
    replica = context.replica
    damaged = replica.status.damaged_ranges(DAMAGED_MAX) if replica is not None else []
    if reason is not None:
        waits_for = replica.status.waits_for() if replica is not None else {}
        detail = f"this node is not ready: {reason}"
        if reason == "feature_level" and replica is not None:
            detail += f"; expected at least {BASE_LEVEL}, got {replica.status.feature_level}"
        if waits_for:
            detail += "; waiting for " + ", ".join(f"{n} ({why})" for n, why in waits_for.items())
        refusal = Problem("not_ready", detail, reason=reason, waits_for=waits_for)
        if damaged:  # it may be what keeps the awaited voters from joining
            refusal.facts["damaged"] = damaged
        raise refusal
    return respond(request, Ready("ready", damaged, lag_ms))


def why_not_ready(context: Context) -> str | None:
    replica = context.replica
    if context.stopping:
        return "stopping"
    return "recovering" if replica is None else fitness.why_not_ready(replica.status)
