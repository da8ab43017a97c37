"""Log time for a node that starts under a leader of an older build, as in a rolling upgrade.

Such a leader does not report its log time, and writes a `Tick` only every ten minutes when idle.
This node would resume at that `Tick`, and the time since would be lost once it leads. So it asks
for the leader's test write, which is a `Tick`.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

import aiohttp

from .config import ConfigError
from .requests.admission.access import root_tokens
from .requests.admission.certificates import tls_context_for
from .requests.admission.context import Context

logger = logging.getLogger(__name__)

_POLL_S: Final = 0.05
_TIMEOUT_S: Final = 5.0


async def ask_for_log_time(context: Context) -> None:
    """Ask an older leader as soon as it is known, and again once this node has caught up.

    The first request comes before the next node is restarted; the second covers a long catch-up.
    """
    replica, has_asked = context.live_replica(), False
    while True:
        is_ready, url = replica.status.ready, replica.status.leader_http
        if url is not None and replica.probe.has_older_leader and (is_ready or not has_asked):
            has_asked = True
            await _request_test_write(context, url)
        if is_ready and url is not None:
            return
        await asyncio.sleep(_POLL_S)


async def _request_test_write(context: Context, url: str) -> None:
    trust = tls_context_for(url, context.certificates)
    try:
        # Without TLS the root token is not sent, so a leader that requires tokens refuses.
        tokens = root_tokens(context.config) if trust is not None else []
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S)) as session,
            session.get(
                f"{url}/v1/cluster?probe=1",
                headers={"Authorization": f"Bearer {tokens[0]}"} if tokens else {},
                ssl=trust or True,
                allow_redirects=False,
            ) as response,
        ):
            response.raise_for_status()
    except (aiohttp.ClientError, OSError, ConfigError) as error:
        logger.info(
            "the older leader did not tell its log time: delayed jobs may come late once",
            extra={"error": str(error)},
        )
