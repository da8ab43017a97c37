"""The client ports of other nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from ..requests.admission.certificates import tls_context_for
from ..requests.context import Context

_PORTS: Final = {"http": 80, "https": 443}


def parse_host_port(url: str) -> tuple[str, int]:
    """Return host and port of a node's base URL; all protocols share that port."""
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or _PORTS[parts.scheme]


async def connect(context: Context, url: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the node with this base URL. Raises OSError."""
    (host, port), tls = parse_host_port(url), tls_context_for(url, context.certificates)
    name = host if tls is not None else None
    *first, last = await context.live_replica().resolver.resolve(host, None)
    for ip in first:
        with suppress(OSError):
            return await asyncio.open_connection(ip, port, ssl=tls, server_hostname=name)
    return await asyncio.open_connection(last, port, ssl=tls, server_hostname=name)
