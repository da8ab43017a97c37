"""HTTP requests to node processes."""

from __future__ import annotations

from typing import Any

import aiohttp


async def http(method: str, url: str, **arguments: Any) -> tuple[int, Any, Any]:
    """Status, body (decoded JSON where it is some) and headers of one request."""
    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=60)) as session,
        session.request(method, url, **arguments) as answer,
    ):
        body = await answer.json(content_type=None) if "json" in answer.content_type else None
        return answer.status, body, answer.headers
