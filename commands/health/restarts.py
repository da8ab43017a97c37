"""The check whether a running node would start again."""

from __future__ import annotations

from collections.abc import Sequence

from cute_logger.client.api.base import Calls
from cute_logger.client.errors import CuteError
from cute_logger.common.health.maintenance import restart_warning
from cute_logger.common.health.status import member_of

from .survey import RESPONSE_S, query_members


async def find_restart_warning(client: Calls, node: str, urls: Sequence[str]) -> str | None:
    """Return why `node` must not be restarted; None if it may be, or does not respond in time.

    Only the node itself knows its files, so it is asked: at `urls`, or at its advertised address.
    """
    try:
        info = await client.cluster(timeout=RESPONSE_S)
    except CuteError:
        return None
    if info.node == node:
        return restart_warning(info)
    member = member_of(info, node)
    has_tls = info.certificate_expires_at is not None
    if member is None or not member.connected or not has_tls:
        return None
    views = await query_members({node}, info, urls)
    return restart_warning(views[0]) if views else None
