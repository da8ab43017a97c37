"""The clients of one node, or of all."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import Annotated, Final, Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.client_report import ClientReport, MissedNode
from cute_logger.replication.model.cluster_status import NodeStatus

from ...requests.activity.clients import ROWS_MAX
from ...requests.activity.reports import merge_reports, node_report
from ...requests.admission.token_names import check_not_secret
from ...requests.names import checked_patterns
from ...requests.problems import invalid
from ...requests.queries import Query
from ..bodies import MSGPACK
from ..failures import failure_in
from ..leader_watch import NotConnected, ResponseLost
from ..request import Outgoing, Request
from ..responses import respond

TIMEOUT_S: Final = 2.0
_FILTERS: Final = ("stream", "token")


class ClientsQuery(Query, frozen=True, kw_only=True):
    stream: str | UnsetType = UNSET
    """Return only the clients of this stream or pattern, and readers of patterns that match it."""
    token: Annotated[str, Meta(min_length=1)] | UnsetType = UNSET
    """Return only the clients that use the token of this name."""
    all_nodes: Literal[0, 1] = 0
    """If 1, ask the other members too, and add up their rows."""
    limit: Annotated[int, Meta(ge=1, le=ROWS_MAX)] = ROWS_MAX
    """Maximum number of rows to return."""


async def list_clients(request: Request, query: ClientsQuery) -> web.Response:
    """List who has read or written which stream, with which token, from where and when.

    Each node counts the requests that clients have sent to it, in memory. So a missing row proves
    disuse only with `all_nodes`, without `missed` nodes, and after each node's `since`.
    """
    context = request.context
    stream = None if query.stream is UNSET else checked_patterns("stream", query.stream)
    if stream is not None and "," in stream:
        raise invalid("stream", "expected one name or pattern, got several")
    token = None if query.token is UNSET else query.token
    if token is not None:
        check_not_secret(context.access, "token", token)
    reports = [await node_report(context.activity, context.config.id, stream=stream, token=token)]
    if query.all_nodes:
        cluster = context.live_replica().status.cluster()
        others = [member for member in cluster.nodes if member.id != context.config.id]
        reports += await asyncio.gather(*(_ask(request, member, cluster.term) for member in others))
    return respond(request, await merge_reports(reports, query.limit))


async def _ask(request: Request, member: NodeStatus, term: int) -> ClientReport:
    """Return another member's report, or one that says why it is missing."""

    def missed(reason: str) -> ClientReport:
        return ClientReport([], 0, [], [MissedNode(member.id, reason)])

    if member.http is None:
        return missed("its address is unknown")
    filters = {name: text for name, text in request.parameters.items() if name in _FILTERS}
    outgoing = Outgoing("GET", str(request.rel_url.with_query(filters)), {"Accept": MSGPACK}, b"")
    try:
        response = await request.server.forwarder.send(
            request, member.http, term, TIMEOUT_S, outgoing
        )
    except NotConnected, ResponseLost:
        return missed("it does not respond")
    if response.status == HTTPStatus.NOT_FOUND:
        return missed("its version does not count clients")
    if failure := failure_in(response):
        return missed(f"it responds with the error {failure.code}")
    body = response.body if isinstance(response.body, bytes) else b""
    try:
        report = msgspec.msgpack.decode(body, type=ClientReport)
    except msgspec.DecodeError:
        return missed("its response is malformed")
    if [counting.node for counting in report.nodes] != [member.id]:
        return missed("its address leads to another node")
    return report
