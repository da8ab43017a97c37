"""Access tokens, which the nodes' front ends use for authorization.

A token is a random secret that is returned once, to its creator. Only its SHA-256 digest is stored.
A slow password hash would gain nothing: 256 random bits cannot be guessed.
"""

from __future__ import annotations

from collections import OrderedDict
from enum import Enum
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta

from ...storage.numbers import Number
from .. import levels
from ..errors import InvalidRequest, Refused, UnknownToken
from ..model.limits import LIMITS, refusal

Role: TypeAlias = Literal["read", "write", "admin"]
"""A token's role; each includes the rights of those before it."""
Digest: TypeAlias = Annotated[bytes, Meta(min_length=32, max_length=32)]
EXPIRED_TOKENS_MAX: Final = 10_000
"""Number of dropped tokens that are remembered. Apply depends on it: a change needs a new level."""
AUDIT: Final = "_audit"
"""Name of the audit stream, which only nodes with a root token write."""


class TokenMode(Enum):
    """Whether a node may serve this data without a root token; see `TokenGuard`."""

    OPEN = "open"
    REQUIRED = "required"
    WAIVED = "waived"


class TokenModeRow(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Checkpoint section of the mode; omitted if that is OPEN."""

    mode: TokenMode


class Token(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """An immutable access token. Its name may later be reused by another token."""

    name: str
    digest: Digest
    role: Role
    streams: tuple[str, ...]
    """Patterns of the names of the streams that the token may use."""
    groups: tuple[str, ...]
    ends_at: Number | None
    """Expiry time in ms since the epoch; not log time, which stops while there is no leader."""
    bytes_per_s: Number | None
    requests_per_s: Number | None
    lifetime_ms: Number | None = None
    """Time for which the token was created. Old checkpoints lack it, so apply must not read it."""


class ExpiredToken(msgspec.Struct, frozen=True, array_like=True):
    """The remainder of a dropped token. It grants nothing, and only names a refused client."""

    name: str
    digest: Digest
    ends_at: Number


class ExpiredTokenRows(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Checkpoint section of dropped tokens, the oldest first; from `levels.EXPIRED_TOKENS` on."""

    rows: list[ExpiredToken]


class TokenTable:
    """All tokens, in order of creation, and the expired ones that were dropped last."""

    def __init__(self) -> None:
        self.mode = TokenMode.OPEN
        self._by_digest: dict[bytes, Token] = {}
        self._expired: OrderedDict[bytes, ExpiredToken] = OrderedDict()

    def __len__(self) -> int:
        return len(self._by_digest)

    def find(self, digest: bytes) -> Token | None:
        return self._by_digest.get(digest)

    def find_expired(self, digest: bytes) -> ExpiredToken | None:
        return self._expired.get(digest)

    def create(self, token: Token, now_ms: int, feature_level: int) -> Refused | None:
        """Add a token and drop expired ones, so that short-lived tokens need no clean-up."""
        kept, dropped = [], []
        for old in self.dump():
            if old.ends_at is None or old.ends_at > now_ms:
                kept.append(old)
            else:
                dropped.append(ExpiredToken(old.name, old.digest, old.ends_at))
        if any(token.name == old.name or token.digest == old.digest for old in kept):
            detail = f"name: token {token.name} already exists: revoke it, or choose another name"
            return InvalidRequest(detail, field="name")
        if len(kept) >= LIMITS["tokens"].maximum_at(feature_level):
            return refusal("tokens", feature_level, {}, kind=InvalidRequest)
        self.load([*kept, token])
        if feature_level >= levels.EXPIRED_TOKENS:
            self.add_expired(dropped)
        return None

    def delete(self, name: str) -> Refused | None:
        """Remove the token with this name, and the expired ones that had it before."""
        tokens: list[Token | ExpiredToken] = [*self.dump(), *self.dump_expired()]
        digests = [token.digest for token in tokens if token.name == name]
        for digest in digests:
            self._by_digest.pop(digest, None)
            self._expired.pop(digest, None)
        return None if digests else UnknownToken(f"token {name} does not exist")

    def dump(self) -> list[Token]:
        return list(self._by_digest.values())

    def load(self, tokens: list[Token]) -> None:
        self._by_digest = {token.digest: token for token in tokens}

    def load_mode(self, row: TokenModeRow) -> None:
        self.mode = row.mode

    def dump_expired(self) -> list[ExpiredToken]:
        return list(self._expired.values())

    def add_expired(self, tokens: list[ExpiredToken]) -> None:
        self._expired.update((token.digest, token) for token in tokens)
        while len(self._expired) > EXPIRED_TOKENS_MAX:
            self._expired.popitem(last=False)
