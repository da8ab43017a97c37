"""One node's status: its view of the cluster, recent metrics and log lines."""

from __future__ import annotations

from typing import Final

import msgspec
from aiohttp import web

from cute_logger.replication.model.cluster_status import ClusterStatus

from ...logs import LAST_LINES, Line
from ...requests.problems import Problem, invalid
from ...requests.queries import Count, Query
from ...suggestions import unknown_name_message
from ..history import Sample
from ..leader_watch import NotConnected, ResponseLost
from ..origin import FORWARDED
from ..request import Request
from ..responses import respond
from ..status import assessed_status

TIMEOUT_S: Final = 1.0


class MemberQuery(Query, frozen=True, kw_only=True):
    since: Count = 0
    """Return only samples and events after this time, ms since the Unix epoch."""


class MemberView(msgspec.Struct):
    id: str
    """Id of the node that reports."""
    cluster: ClusterStatus
    """The cluster as that node sees it."""
    samples: list[Sample]
    """Figures sampled every 2 s over the last half hour."""
    events: list[Line]
    """The node's last log lines."""


async def get_member(request: Request, query: MemberQuery) -> web.Response:
    """Get one node's status, recent figures and log lines.

    Any node accepts this request, and forwards it to the named node.
    """
    context, member = request.context, request.match_info["member"]
    cluster = assessed_status(context, request.caller)
    if member != context.config.id:
        return await _query_member(request, member, cluster)
    samples = request.server.history.since(query.since)
    # Log lines may name any stream, group or token.
    events = LAST_LINES.since(query.since) if request.caller.may("admin") else []
    return respond(request, MemberView(member, cluster, samples, events))


async def _query_member(request: Request, member: str, cluster: ClusterStatus) -> web.Response:
    urls = {node.id: node.http for node in cluster.nodes}
    if member not in urls:
        raise invalid("member", unknown_name_message("node", member, list(urls)))
    url = urls[member]
    if url is None or FORWARDED in request.headers:
        raise Problem("not_ready", f"no contact with {member}")
    try:
        return await request.server.forwarder.send(request, url, cluster.term, TIMEOUT_S)
    except (NotConnected, ResponseLost) as error:
        raise Problem("not_ready", f"{member} does not respond") from error
