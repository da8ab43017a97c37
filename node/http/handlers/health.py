"""GET /livez and /readyz: is the process alive, and can it serve?"""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from aiohttp import web

from ....replication.measures import DamagedPlace
from ...requests.admission.context import Context
from ...requests.problems import Problem
from ..answers import answer
from ..request import Request

DAMAGED_MAX: Final = 10
"""Damaged places named."""


class Alive(msgspec.Struct):
    status: Literal["alive"] = "alive"
    """Always the same."""


class Ready(msgspec.Struct, omit_defaults=True):
    status: Literal["ready"]
    """Always the same: else the answer is a problem."""
    damaged: list[DamagedPlace] = []
    """Records that are being repaired, the first ten places."""


async def livez(request: Request) -> web.Response:
    """Say that the process works.

    Also during recovery, and while it stops.
    """
    return answer(request, Alive())


async def readyz(request: Request) -> web.Response:
    """Say whether the node has a leader and has caught up.

    If not, `reason` says why, and `waits_for` names the nodes that are needed and missing. A node
    that repairs damaged records serves all the rest, and lists them as `damaged`. Where a token is
    needed, all but yes or no is for admins.
    """
    context = request.context
    reason = why_not_ready(context)
    if not request.caller.may("admin"):
        if reason is not None:
            raise Problem("not_ready", "this node is not ready")
        return answer(request, Ready("ready"))
    if reason is not None:
        waits_for = context.replica.status.waits_for() if context.replica is not None else {}
        detail = f"this node is not ready: {reason}"
        if waits_for:
            detail += "; it waits for " + ", ".join(f"{n} ({why})" for n, why in waits_for.items())
        raise Problem("not_ready", detail, reason=reason, waits_for=waits_for)
    return answer(request, Ready("ready", context.live_replica().status.damaged(DAMAGED_MAX)))


def why_not_ready(context: Context) -> str | None:
    replica = context.replica
    if context.stopping:
        return "stopping"
    if replica is None:
        return "recovering"
    if replica.status.is_repairing and not replica.status.ready:
        return "repairing"
    if not replica.status.is_member:
        return "not_a_member"
    if replica.status.leader_id is None:
        return "founding" if replica.status.is_bootstrapping else "no_leader"
    return None if replica.status.ready else "catching_up"
