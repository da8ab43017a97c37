"""Declaring a token: creating it unless it exists with the same rights."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from ...client.errors import InvalidRequest
from ...client.internal import require_latest_state
from ...common.moments import moment_text

if TYPE_CHECKING:
    from ...client.api.tokens import TokenCalls
    from ...client.models.tokens import TokenInfo


@dataclass(frozen=True, slots=True)
class TokenRequest:
    """The arguments of `create_token`."""

    name: str
    role: str
    streams: list[str]
    groups: list[str]
    expires_in_ms: int | None
    bytes_per_s: int | None
    requests_per_s: int | None


async def token_differences(client: TokenCalls, request: TokenRequest) -> list[str] | None:
    """Describe how the existing token differs from `request`; None if there is none.

    A listing has no lifetime, so only the presence of an expiry is compared.
    """
    await require_latest_state(client)
    token = next((each for each in await client.tokens() if each.name == request.name), None)
    if token is None:
        return None
    actual = _rights(token, expires=token.expires_at is not None)
    expected = _rights(request, expires=request.expires_in_ms is not None)
    differences = [
        f"{name}: expected {expected[name]}, got {actual[name]}"
        for name in expected
        if expected[name] != actual[name]
    ]
    if token.expires_at is not None and token.expires_at <= time.time() * 1000:
        differences.append(f"it expired at {moment_text(token.expires_at)}")
    return differences


async def declare_token(client: TokenCalls, request: TokenRequest) -> str | None:
    """Create the token and return its secret; None if it exists with these rights.

    Raises InvalidRequest if it exists with others, or has expired.
    """
    differences = await token_differences(client, request)
    if differences is None:
        try:
            return await client.create_token(**asdict(request))
        except InvalidRequest:  # another client may have just created it
            differences = await token_differences(client, request)
            if differences is None:
                raise
    if differences:
        raise InvalidRequest(
            f"token {request.name} exists, but differs ({'; '.join(differences)}). A token cannot"
            " be changed: create one with another name, or revoke it first"
        )
    return None


def _rights(token: TokenInfo | TokenRequest, *, expires: bool) -> dict[str, object]:
    return {
        "role": token.role,
        "streams": ",".join(sorted({*token.streams})) or "none",
        "groups": ",".join(sorted({*token.groups})) or "none",
        "lifetime": "limited" if expires else "unlimited",
        "bytes per second": token.bytes_per_s or "unlimited",
        "requests per second": token.requests_per_s or "unlimited",
    }
