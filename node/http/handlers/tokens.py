"""Tokens by which clients say who they are."""

from __future__ import annotations

import re
import secrets
from typing import Annotated, Final, TypeAlias

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from ....replication.state.tokens import Role, Token
from ...requests.admission.access import OWN_NAMES, digest_of
from ...requests.problems import invalid
from ...requests.queries import Count, LevelQuery, WriteQuery
from ..answers import answer
from ..request import Request, reach_level

PREFIX: Final = "cute_"
"""By it people, and tools that look for secrets in the wrong places, know what it is."""
_SECRET_BYTES: Final = 32
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)
Pattern: TypeAlias = Annotated[str, Meta(pattern=r"^[A-Za-z0-9.*-][A-Za-z0-9._*-]{0,248}\Z")]
"""A name; `*` stands for any part of one."""
Patterns: TypeAlias = Annotated[list[Pattern], Meta(max_length=100)]
PerSecond: TypeAlias = Annotated[int, Meta(ge=1, le=2**53)]


class QuotaBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """What a token may use of each node."""

    bytes_per_s: PerSecond | None = None
    """Of bodies, answers and followed records, in and out; null: as many as it likes."""
    requests_per_s: PerSecond | None = None
    """Null: as many as it likes."""


class TokenBody(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    role: Role
    """`read`; `write` also appends, commits, takes leases and creates streams that match; `admin`
    does everything.
    """
    streams: Patterns | UnsetType = UNSET
    """Patterns of the streams it is for, in which `*` stands for anything; by default all."""
    groups: Patterns | UnsetType = UNSET
    """Patterns of groups, and of producers that have a name."""
    expires_in_ms: Annotated[int, Meta(ge=1, le=2**47)] | UnsetType | None = UNSET
    """After so long it is no good any more; by default never."""
    quota: QuotaBody | UnsetType | None = UNSET
    """What it may use of each node."""


class Created(msgspec.Struct):
    name: str
    token: str
    """The secret. Nobody can ask for it again."""


class TokenInfo(msgspec.Struct):
    name: str
    role: Role
    """`read`, `write` or `admin`."""
    streams: tuple[str, ...]
    """Patterns of the streams it is for."""
    groups: tuple[str, ...]
    """Patterns of groups, and of producers that have a name."""
    expires_at: Count | None
    """When it ends, ms since the Unix epoch; null: never."""
    quota: QuotaBody
    """What it may use of each node."""


class Tokens(msgspec.Struct):
    tokens: list[TokenInfo]
    """In the order in which they were made."""


async def create_token(request: Request, query: WriteQuery, body: TokenBody) -> web.Response:
    """Make a token, and show it this once.

    Without an answer nobody has it: revoke it, and make another one.
    """
    if not _NAME.fullmatch(body.name) or body.name in OWN_NAMES:
        raise invalid("name", "letters, digits and . _ - up to 128; not root or anonymous")
    for field in ("streams", "groups"):
        if body.role == "admin" and getattr(body, field) not in (UNSET, ["*"]):
            raise invalid(field, "an admin may do everything: leave it out, or take another role")
    tokens = request.context.live_replica().tokens
    secret = PREFIX + secrets.token_urlsafe(_SECRET_BYTES)
    quota = body.quota or QuotaBody()
    token = Token(
        body.name,
        digest_of(secret),
        body.role,
        ("*",) if isinstance(body.streams, UnsetType) else tuple(body.streams),
        ("*",) if isinstance(body.groups, UnsetType) else tuple(body.groups),
        tokens.now_ms() + body.expires_in_ms if body.expires_in_ms else None,
        quota.bytes_per_s,
        quota.requests_per_s,
    )
    await tokens.create(token, timeout_s=query.timeout_ms / 1000)
    return answer(request, Created(body.name, secret))


async def list_tokens(request: Request, query: LevelQuery) -> web.Response:
    """List all tokens, without their secrets."""
    await reach_level(request, query)
    found = [
        TokenInfo(
            token.name,
            token.role,
            token.streams,
            token.groups,
            token.ends_at,
            QuotaBody(token.bytes_per_s, token.requests_per_s),
        )
        for token in request.context.live_replica().tokens.all()
    ]
    return answer(request, Tokens(found))


async def revoke_token(request: Request, query: WriteQuery) -> web.Response:
    """Revoke a token: within a second no node takes it any more."""
    tokens = request.context.live_replica().tokens
    await tokens.revoke(request.names["token"], timeout_s=query.timeout_ms / 1000)
    return web.Response(status=204)
