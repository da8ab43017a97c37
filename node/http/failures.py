"""The problem in a response of this node or of another."""

from __future__ import annotations

from http import HTTPStatus
from typing import Final

import msgspec
from aiohttp import web

from ..requests.problems import TABLE


class Failure(msgspec.Struct):
    """The fields of a problem that say what was refused."""

    code: str
    part: str | None = None
    part_index: int | None = None


_failure_decoder: Final = msgspec.json.Decoder(Failure)


def failure_in(response: web.StreamResponse) -> Failure | None:
    """Return the problem in a response; a redirect to the leader counts as `no_leader`."""
    if response.status == HTTPStatus.TEMPORARY_REDIRECT:
        return Failure("no_leader")
    if response.status < HTTPStatus.BAD_REQUEST:
        return None
    body = response.body if isinstance(response, web.Response) else None
    try:
        failure = _failure_decoder.decode(body if isinstance(body, bytes) else b"")
    except msgspec.DecodeError, UnicodeDecodeError:  # from a proxy in front of the leader
        return Failure("outcome_unknown")
    return failure if failure.code in TABLE else Failure("outcome_unknown")
