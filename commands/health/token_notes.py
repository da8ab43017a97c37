"""Doctor's note on tokens that are limited to some streams, but may use every group."""

from __future__ import annotations

from typing import Final

from cute_logger.client.api.tokens import TokenCalls
from cute_logger.client.errors import CuteError
from cute_logger.common.health.model import Finding
from cute_logger.common.token_scopes import matches_all

NAMES_MAX: Final = 20


async def token_notes(client: TokenCalls, timeout_s: float) -> list[Finding]:
    """Return the note, if there are such tokens and the client can list them in time."""
    try:
        tokens = await client.tokens(consistency="local", timeout=timeout_s)
    except CuteError:
        return []
    names = [
        token.name
        for token in tokens
        if matches_all(token.groups) and not matches_all(token.streams)
    ]
    if not names:
        return []
    listed = ", ".join(names[:NAMES_MAX])
    if len(names) > NAMES_MAX:
        listed += f" and {len(names) - NAMES_MAX} more in `cute token ls`"
    reason = (
        f"tokens that are limited to some streams may use all groups: {listed}. Unless that is"
        " intended, replace each by a token with --groups"
    )
    return [Finding("token_groups", reason, "root-token")]
