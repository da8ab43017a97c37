"""Execution of a request with the header `Cute-Attempt`, by the rules in `calls.py`."""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from aiohttp import hdrs, web
from xxhash import xxh3_64_intdigest

from ...common.attempts import ATTEMPT_HEADER, IF_STREAM_ID_HEADER, STALE_TICKET, Attempt
from ...common.units import KiB
from ...replication.api.permits import Permit
from ..requests.problems import TABLE, Problem, invalid
from ..requests.queries import WriteQuery
from .bodies import read_body
from .calls import CallState, SavedResponse
from .forward import LeaderHandler, serve_on_leader
from .request import Request
from .responses import problem_response

SAVED_BYTES_MAX: Final = 2 * KiB
"""Largest response that is saved. A call with a larger one is executed for each attempt."""


async def serve_attempt(
    request: Request, query: WriteQuery, handler: LeaderHandler[web.StreamResponse]
) -> web.StreamResponse:
    """Like `serve_on_leader`, but `handler` changes nothing if the attempt is late."""
    try:
        attempt = Attempt.parse(request.headers[ATTEMPT_HEADER])
    except ValueError as error:
        raise invalid(ATTEMPT_HEADER, str(error)) from None
    execution = _Execution(attempt, handler)
    has_read_id = request.traits.takes_stream_id and IF_STREAM_ID_HEADER in request.headers
    if has_read_id:
        request.caller.refund_request()
    response = await serve_on_leader(request, query, execution.run)
    if response.status == TABLE[STALE_TICKET].status and not has_read_id:
        request.caller.refund_request()
    return response


class _Execution:
    """One received attempt. `run` is called again if the leader was not ready at first."""

    def __init__(self, attempt: Attempt, handler: LeaderHandler[web.StreamResponse]) -> None:
        self._attempt = attempt
        self._handler = handler
        self._permit = Permit(attempt.ticket.term)

    async def run(self, request: Request, query: WriteQuery) -> web.StreamResponse:
        attempt = self._attempt
        digest = await _content_digest(request)
        replica = request.context.live_replica()
        if attempt.ticket.term > replica.status.term:
            # A deposed leader must not send the caller back to an earlier term.
            await replica.reads.confirm_leader(timeout_s=query.timeout_ms / 1000)
        replica.writes.check_leader()
        calls = request.server.calls
        if not calls.covers(attempt.ticket, replica.status.term):
            ticket = str(calls.ticket(replica.status.term))
            detail = f"missing or stale ticket: send this attempt again with {ticket}"
            return problem_response(Problem(STALE_TICKET, detail, ticket=ticket), request.id)
        call = calls.remember(_call_key(request, attempt.call_id), digest)
        if call.digest != digest:
            detail = f"the id was used with another body or {IF_STREAM_ID_HEADER}"
            raise invalid(ATTEMPT_HEADER, f"{detail}: expected a new id")
        if attempt.number > call.number:
            call.permit.revoke()
            call.number = attempt.number
            call.permit = self._permit
        has_succeeded = call.response is not None and not call.running
        if call.permit is not self._permit and not has_succeeded:
            detail = f"expected an attempt after number {call.number}, got {attempt.number}"
            raise Problem("outcome_unknown", detail)
        call.running += 1
        try:
            with replica.writes.permits.require(self._permit):
                return await self._execute(request, query, call)
        finally:
            call.running -= 1

    async def _execute(
        self, request: Request, query: WriteQuery, call: CallState
    ) -> web.StreamResponse:
        writes = request.context.live_replica().writes
        # Not every result goes through the log, which may hold an earlier attempt, or a copy of
        # this one that a proxy sent to the previous leader.
        if self._attempt.number > 1 or not writes.knows_all():
            await writes.wait_for_log(query.timeout_ms / 1000)
        if call.response is not None:
            return _repeat(call.response)
        response = await self._handler(request, query)
        if request.traits.saves_response:
            call.response = _saved(response)
        return response


def _call_key(request: Request, call_id: str) -> bytes:
    """Return the key of a call. Another token, method or path makes it another call."""
    # A follower may have passed `NAME@0` on as the bare name, so the stored one counts.
    parts = (call_id, request.caller.name, request.method, request.address, request.match_info)
    return blake2b(ascii(parts).encode(), digest_size=16).digest()


async def _content_digest(request: Request) -> int:
    """Return a digest of what all attempts of a call must have in common, besides its key."""
    stream_id = ascii(request.headers.get(IF_STREAM_ID_HEADER))
    return xxh3_64_intdigest(await read_body(request), seed=xxh3_64_intdigest(stream_id.encode()))


def _saved(response: web.StreamResponse) -> SavedResponse | None:
    assert isinstance(response, web.Response)
    body = response.body
    assert body is None or isinstance(body, bytes)
    if len(body or b"") > SAVED_BYTES_MAX:
        return None
    return SavedResponse(response.status, response.headers.get(hdrs.CONTENT_TYPE), body)


def _repeat(saved: SavedResponse) -> web.Response:
    return web.Response(status=saved.status, content_type=saved.content_type, body=saved.body)
