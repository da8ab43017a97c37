"""Responses about access tokens."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from .decoding import Decoder, field_decoder, list_decoder, type_decoder


@dataclass(frozen=True, slots=True)
class TokenInfo:
    """An access token's rights and quota, without its secret."""

    name: str
    role: str
    """`read`, `write` or `admin`."""
    streams: list[str]
    """Patterns of the stream names that the token may use; `*` stands for anything."""
    groups: list[str]
    expires_at: int | None
    """Expiry time, ms since the epoch; None: never."""
    bytes_per_s: int | None
    """Quota at each node, like `requests_per_s`; None: unlimited."""
    requests_per_s: int | None


_flat_token_from = Decoder(TokenInfo)
_NO_QUOTA = {"bytes_per_s": None, "requests_per_s": None}
"""The limits that a node leaves out."""
_quota_from = field_decoder("quota", type_decoder(dict))


def _parse_token(shape: Any) -> TokenInfo:
    """Decode a token, flattening the fields of its nested `quota` object into the `TokenInfo`."""
    return _flat_token_from(_NO_QUOTA | _quota_from(shape) | shape)


tokens_from = field_decoder("tokens", list_decoder(_parse_token))
secret_from = field_decoder("token", type_decoder(str))
