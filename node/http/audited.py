"""Auditing of administrative HTTP requests, including refused ones; see `audit.py`."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable, Container
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from ...replication.api.action_records import ActionRecord, recording
from ...replication.errors import NoLeader, NotLeader
from ..requests.admission.audit import BEGUN, DONE, AuditEvent, bounded_body, log, record_of
from ..requests.admission.token_names import recordable_name
from ..requests.problems import Problem, to_problem
from ..requests.queries import WriteQuery
from .forward import serve_on_leader
from .leader_watch import NotConnected, ResponseLost
from .origin import FORWARDED, origin_of
from .request import Request

_PATH_MAX: Final = 500
_TOKENS: Final = "/v1/tokens"
_NOTED: Final = 204
_REFUSAL_S: Final = 1.0
"""Timeout for forwarding a refused request to the leader, which audits the refusal."""


async def handle_with_audit(
    request: Request,
    body: object,
    handle: Callable[[], Awaitable[web.StreamResponse]],
    audit_on: Container[int],
    *,
    noted_first: bool,
) -> web.StreamResponse:
    """Respond with `handle`, and record the outcome in `_audit`.

    A response whose status is not in `audit_on` changed nothing, and is not recorded.
    """
    if request.context.access.is_open:
        return await handle()
    if noted_first:
        await _record_event(request, body, BEGUN)
    done = _event_of(request, body, DONE)
    record = record_of(done)
    try:
        with recording(record):
            response = await handle()
    except NotLeader, NoLeader:
        raise  # another node handles and records it
    except Exception as error:
        await _record_event(
            request, body, to_problem(error, writes=True).code, has_begun=noted_first
        )
        raise
    # Only an admin's PUT can change what exists. Other programs declare it at every start.
    existed = (request.method, response.status) == ("PUT", 200)
    if response.status in audit_on and (not existed or request.caller.may("admin")):
        await _publish(request, done, record, has_begun=noted_first)
    return response


async def audited_download(
    request: Request, handle: Callable[[], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Serve a backup download with `handle`, once the leader has written an audit record.

    A copy takes many requests and gets one audit record.
    """
    context, who = request.context, request.caller.name
    if context.access.is_open:
        return await handle()
    if FORWARDED in request.headers or not context.audit.is_downloading(who):
        try:
            noted = await serve_on_leader(request, WriteQuery(), _audit_download)
        except Problem as problem:
            if problem.code != "outcome_unknown":
                raise
            raise Problem(
                "no_leader", "no leader confirmed the audit record for this copy"
            ) from problem
        if FORWARDED in request.headers or noted.status != _NOTED:
            return noted
    context.audit.record_download(who)
    return await handle()


async def _audit_download(request: Request, _query: WriteQuery) -> web.StreamResponse:
    await _record_event(request, None, BEGUN)
    return web.Response(status=_NOTED)


async def refuse_and_audit(request: Request, problem: Problem) -> web.StreamResponse:
    """Refuse an administrative request for lack of permission.

    Only the leader can record that, so a follower forwards such a request, at a limited rate.
    """
    context = request.context
    if context.access.is_open:
        raise problem
    status = context.live_replica().status
    if status.is_leader:
        await _record_event(request, None, problem.code)
    elif (
        status.leader_http is not None
        and FORWARDED not in request.headers
        and context.audit.should_record(request.caller.name, _rate_limit_key(request, problem.code))
    ):
        with contextlib.suppress(NotConnected, ResponseLost):
            return await request.server.forwarder.send(
                request, status.leader_http, status.term, _REFUSAL_S
            )
    raise problem


async def _record_event(
    request: Request, body: object, outcome: str, *, has_begun: bool = False
) -> None:
    audit, who = request.context.audit, request.caller.name
    if not _is_refusal(outcome) or audit.should_record(who, _rate_limit_key(request, outcome)):
        await _publish(request, _event_of(request, body, outcome), has_begun=has_begun)


async def _publish(
    request: Request, event: AuditEvent, record: ActionRecord | None = None, *, has_begun: bool
) -> None:
    log(event)
    replica = request.context.live_replica()
    if replica.status.is_leader or not has_begun:
        await request.context.audit.record_event(replica, event, record)


def _is_refusal(outcome: str) -> bool:
    return outcome not in (BEGUN, DONE, "outcome_unknown")


def _event_of(request: Request, body: object, outcome: str) -> AuditEvent:
    context, path = request.context, request.path
    recordable = partial(recordable_name, context.access, is_refused=_is_refusal(outcome))
    if (token := request.match_info.get("token")) is not None:
        path = f"{_TOKENS}/{recordable(token)}"
    if request.address == _TOKENS and body is not None:
        fields = msgspec.to_builtins(body)
        body = fields | {"name": recordable(fields["name"])}
    return AuditEvent(
        time.time_ns() // 1_000_000,
        request.caller.name,
        origin_of(request),
        f"{request.method} {path[:_PATH_MAX]}",
        bounded_body(body),
        outcome,
        request.id,
        context.config.id,
    )


def _rate_limit_key(request: Request, code: str) -> str:
    """Return the key for rate-limiting audit records of refusals: method, route and error code."""
    return f"{request.method} {request.address} {code}"
