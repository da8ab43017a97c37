"""The cluster: its members, its leader, and changes to both."""

from __future__ import annotations

from typing import Literal

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from cute_logger.common.loopback import is_loopback

from ....common.client_names import CLIENT_PORT_HEADER
from ....common.uploads import UPLOADS_HEADER, format_sizes, parse_sizes
from ...addresses import Address, parse_address
from ...requests.nulls import Null, NullAsAbsent
from ...requests.problems import invalid
from ...requests.queries import Query, WriteQuery
from ...setting_values import NODE_ID
from ...suggestions import unknown_name_message
from ..request import Request
from ..responses import encode_part, respond, send_encoded


class StatusQuery(Query, frozen=True, kw_only=True):
    probe: Literal[0, 1] = 0
    """With 1, an idle leader then replicates an entry that changes no data, at most four times a
    second. Each node's `match_index` in a later response shows whether it can write.
    """


class LeaderBody(NullAsAbsent, forbid_unknown_fields=True):
    node: str | UnsetType | Null = UNSET
    """Id of the new leader; by default the best candidate."""


class MemberBody(NullAsAbsent, forbid_unknown_fields=True, omit_defaults=True):
    id: str
    """The node's id."""
    raft: str
    """HOST:PORT at which the node listens for its peers."""
    role: Literal["voter", "learner"] | UnsetType | Null = UNSET
    """`voter`, or `learner`, which gets all entries and never votes. By default a member keeps its
    role, and a new one is a voter.
    """


class FoundBody(msgspec.Struct, forbid_unknown_fields=True):
    without: list[str]
    """Ids of the listed nodes that are lost."""


class Leader(msgspec.Struct):
    leader: str
    """Id of the current leader."""


class Removed(msgspec.Struct):
    id: str
    """Id of the removed node."""


async def get_cluster(request: Request, query: StatusQuery) -> web.Response:
    """Describe the cluster, as this node sees it."""
    await request.server.probe_pacing.pace(request.slot)
    status = await request.server.status_rounds.status_for(request.caller)
    if query.probe:
        request.context.live_replica().probe.send()
    if headers := _requested_headers(request):
        response = respond(request, status)
        response.headers.update(headers)
        return response
    return send_encoded(request, bytes(encode_part(request, status)))


def _requested_headers(request: Request) -> dict[str, str]:
    """Return the facts about the client's uploads and connection for which a probe asks."""
    headers = {}
    if sizes := parse_sizes(request.headers.get(UPLOADS_HEADER, "")):
        arriving = filter(request.context.slow_uploads.is_arriving, sizes)
        headers[UPLOADS_HEADER] = format_sizes(arriving) or "none"
    if CLIENT_PORT_HEADER in request.headers and request.transport is not None:
        address = request.transport.get_extra_info("peername")
        headers[CLIENT_PORT_HEADER] = str(address[1]) if address else "unknown"
    return headers


async def transfer_leadership(
    request: Request, query: WriteQuery, body: LeaderBody
) -> web.Response:
    """Transfer leadership to a node, or to the best candidate.

    Responds once that node is the leader.
    """
    replica = request.context.live_replica()
    node = None if isinstance(body.node, UnsetType) else body.node
    members = [member.id for member in replica.status.cluster().nodes]
    if node is not None and node not in members:
        raise invalid("node", unknown_name_message("node", node, members))
    leader = await replica.members.transfer_leadership(node, timeout_s=query.timeout_ms / 1000)
    return respond(request, Leader(leader))


async def found_cluster(request: Request, query: WriteQuery, body: FoundBody) -> web.Response:
    """Bootstrap a cluster although listed nodes are lost.

    Send this to a node that is waiting to bootstrap. Make sure that the lost nodes have no data.
    """
    replica = request.context.live_replica()
    leader = await replica.members.bootstrap(body.without, timeout_s=query.timeout_ms / 1000)
    return respond(request, Leader(leader))


async def add_member(request: Request, query: WriteQuery, body: MemberBody) -> web.Response:
    """Add a node, or give a member another role or address.

    Responds once the node has caught up and has its role.
    """
    if not NODE_ID.fullmatch(body.id):
        raise invalid("id", "expected up to 63 letters, digits and . _ -, as in 'n1'")
    context = request.context
    is_open = context.config.insecure or context.config.is_guarded
    address = _raft_address(body.raft, is_open=is_open)
    role = None if isinstance(body.role, UnsetType) else body.role
    member = await context.live_replica().members.add(
        body.id, address, role, timeout_s=query.timeout_ms / 1000
    )
    return respond(request, member)


def _raft_address(text: str, *, is_open: bool) -> Address:
    try:
        address = parse_address(text)
    except ValueError as error:
        raise invalid("raft", str(error)) from error
    if not is_open and not is_loopback(address[0]):
        raise invalid(
            "raft", "not a loopback address: this requires TLS and a root token, or insecure = true"
        )
    return address


async def remove_member(request: Request, query: WriteQuery) -> web.Response:
    """Remove a node from the cluster.

    The leader transfers leadership before it removes itself.
    """
    node = request.match_info["member"]
    replica = request.context.live_replica()
    await replica.members.remove(node, timeout_s=query.timeout_ms / 1000)
    return respond(request, Removed(node))


async def drain_member(request: Request, query: WriteQuery) -> web.Response:
    """Drain a node: keep it from being the leader, even after restarts."""
    return await _set_drained(request, query, is_drained=True)


async def undrain_member(request: Request, query: WriteQuery) -> web.Response:
    """Allow a drained node to become the leader again."""
    return await _set_drained(request, query, is_drained=False)


async def _set_drained(request: Request, query: WriteQuery, *, is_drained: bool) -> web.Response:
    leader = await request.context.live_replica().members.drain(
        request.match_info["member"], is_drained=is_drained, timeout_s=query.timeout_ms / 1000
    )
    return respond(request, Leader(leader))
