"""Tokens, with which clients authenticate."""

from __future__ import annotations

import re
from typing import Annotated, Final, TypeAlias

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from cute_logger.common.token_scopes import matches_all, why_groups_are_needed
from cute_logger.replication.errors import UnknownToken
from cute_logger.replication.runtime.steps import in_steps
from cute_logger.replication.state.tokens import Role, Token

from ...requests.admission.access import OWN_NAMES, new_secret, token_digest
from ...requests.admission.audit import AUDIT
from ...requests.admission.token_names import check_not_secret, resembles_secret
from ...requests.listings.body import ListingBody
from ...requests.problems import invalid
from ...requests.queries import Count, LevelQuery, WriteQuery
from ..listings import ListingEncoder, respond_with_listing
from ..request import Request
from ..responses import respond

_TOKENS_PER_STEP: Final = 500

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)
Pattern: TypeAlias = Annotated[str, Meta(pattern=r"^[A-Za-z0-9._*-]{1,249}\Z")]
"""A pattern of names, in which `*` matches any characters."""
Patterns: TypeAlias = Annotated[list[Pattern], Meta(max_length=100)]
PerSecond: TypeAlias = Annotated[int, Meta(ge=1, le=2**53)]


class QuotaBody(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """A token's rate limits, on each node."""

    bytes_per_s: PerSecond | None = None
    """Bytes per second of request bodies, responses and followed records, in and out; null: no
    limit."""
    requests_per_s: PerSecond | None = None
    """Requests per second; null: no limit."""


class TokenBody(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    role: Role
    """The token's role. `read` reads; `write` also appends, commits, takes leases and creates
    streams that match; `admin` does everything."""
    streams: Patterns | UnsetType = UNSET
    """Patterns of the streams that the token may use, in which `*` matches anything; by default
    all. No pattern matches a system stream, but a `read` token may name `_audit`."""
    groups: Patterns | UnsetType = UNSET
    """Patterns of the groups and producer names that the token may use; `[]` for none. Required
    if `streams` limits the token, and otherwise by default all."""
    expires_in_ms: Annotated[int, Meta(ge=1, le=2**47)] | UnsetType | None = UNSET
    """The token's lifetime in ms; by default unlimited."""
    quota: QuotaBody | UnsetType | None = UNSET
    """The token's rate limits, on each node."""


class AccessBody(msgspec.Struct, forbid_unknown_fields=True):
    requires_tokens: bool
    """False lets nodes without a root token serve the cluster's data, to everybody."""


class TokensQuery(LevelQuery, frozen=True, kw_only=True):
    role: Role | UnsetType = UNSET
    """List only the tokens with this role: `read`, `write` or `admin`."""


class Created(msgspec.Struct):
    name: str
    token: str
    """The secret. It is shown only this once."""


class TokenInfo(msgspec.Struct):
    name: str
    role: Role
    """The token's role: `read`, `write` or `admin`."""
    streams: tuple[str, ...]
    """Patterns of the streams that the token may use."""
    groups: tuple[str, ...]
    """Patterns of the groups and producer names that the token may use."""
    expires_at: Count | None
    """Time of expiry, ms since the Unix epoch; null: never."""
    quota: QuotaBody
    """The token's rate limits, on each node."""


class Tokens(msgspec.Struct):
    tokens: list[TokenInfo]
    """The tokens, in order of creation."""


async def create_token(request: Request, query: WriteQuery, body: TokenBody) -> web.Response:
    """Create a token, and show its secret this once.

    If the response is lost, so is the secret: revoke the token and create another.
    """
    await _check_name(request, query, "name", body.name)
    if not _NAME.fullmatch(body.name) or body.name in OWN_NAMES:
        raise invalid(
            "name", "expected up to 128 letters, digits and . _ -, and not root or anonymous"
        )
    for field in ("streams", "groups"):
        if body.role == "admin" and getattr(body, field) not in (UNSET, ["*"]):
            raise invalid(
                field, "an admin token cannot be restricted: omit it, or use another role"
            )
        for at, name in enumerate(getattr(body, field) or ()):
            if name.startswith("_") and (body.role, field, name) != ("read", "streams", AUDIT):
                raise invalid(
                    f"{field}[{at}]",
                    f"names that begin with _ are reserved for admins, got {name!r};"
                    f" only a read token may name the stream {AUDIT}",
                )
    streams = ("*",) if isinstance(body.streams, UnsetType) else tuple(body.streams)
    if body.groups is UNSET and not matches_all(streams):
        raise invalid("groups", why_groups_are_needed("[]", '["*"]'))
    tokens = request.context.live_replica().tokens
    secret = new_secret()
    quota = body.quota or QuotaBody()
    token = Token(
        body.name,
        token_digest(secret),
        body.role,
        streams,
        ("*",) if isinstance(body.groups, UnsetType) else tuple(body.groups),
        tokens.now_ms() + body.expires_in_ms if body.expires_in_ms else None,
        quota.bytes_per_s,
        quota.requests_per_s,
        body.expires_in_ms or None,
    )
    await tokens.create(token, timeout_s=query.timeout_ms / 1000)
    return respond(request, Created(body.name, secret))


async def list_tokens(request: Request, query: TokensQuery) -> web.StreamResponse:
    """List the tokens, without their secrets."""

    async def build(encoder: ListingEncoder) -> ListingBody:
        tokens = request.context.live_replica().tokens.all()
        listed = (_describe(token) for token in tokens if query.role in (UNSET, token.role))
        return encoder.fields(tokens=await encoder.array(in_steps(listed, _TOKENS_PER_STEP)))

    return await respond_with_listing(request, build, query.role)


def _describe(token: Token) -> TokenInfo:
    quota = QuotaBody(token.bytes_per_s, token.requests_per_s)
    return TokenInfo(token.name, token.role, token.streams, token.groups, token.ends_at, quota)


async def revoke_token(request: Request, query: WriteQuery) -> web.Response:
    """Revoke a token; within a second no node accepts it.

    The path has the token's name. Its secret is refused, with the name in `detail`.
    """
    name, tokens = request.match_info["token"], request.context.live_replica().tokens
    await _check_name(request, query, "token", name)
    if resembles_secret(name) and not tokens.has_name(name):  # it must stay out of the Raft log
        raise UnknownToken("a token with this name does not exist; is it a mistyped secret?")
    await tokens.revoke(name, timeout_s=query.timeout_ms / 1000)
    return web.Response(status=204)


async def set_access(request: Request, query: WriteQuery, body: AccessBody) -> web.Response:
    """Allow nodes to run without a root token, or forbid that again.

    A node checks tokens for as long as it has a `root_token_file`.
    """
    tokens, timeout_s = request.context.live_replica().tokens, query.timeout_ms / 1000
    await tokens.set_required(is_required=body.requires_tokens, timeout_s=timeout_s)
    return web.Response(status=204)


async def _check_name(request: Request, query: WriteQuery, field: str, name: str) -> None:
    """Refuse a secret. If `name` resembles one, first wait until this leader knows all tokens."""
    if resembles_secret(name):
        replica, timeout_s = request.context.live_replica(), query.timeout_ms / 1000
        await replica.reads.barrier(timeout_s=timeout_s)
        await replica.writes.wait_for_log(timeout_s)
    check_not_secret(request.context.access, field, name)
