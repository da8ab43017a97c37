"""Asking a node on its Raft port whether it has a leader, without becoming its peer.

The probe introduces itself under a name that no node can have, so it is always refused, and the
refusal has the response.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import closing, suppress
from enum import Enum
from typing import Final

from ..config import Address
from ..levels import NEWEST_LEVEL
from ..raft.messages import (
    FRAME_HEAD,
    PROTOCOL,
    BadFrame,
    Hello,
    Refusal,
    decode_message,
    encode_frame,
)
from .links import REFUSAL_BYTES_MAX
from .resolver import Resolver

RESPONSE_S: Final = 2.0
LOOKUP_S: Final = 12.0
"""Time limit of a DNS lookup: resolvers wait 5 s for each of two dead name servers."""
_NAME: Final = "cute recover force"


class ProbeResult(Enum):
    ABSENT = "absent"
    """No response; or the node is another one, is fenced, or belongs to another cluster."""
    LEADERLESS = "leaderless"
    HAS_LEADER = "has leader"
    UNKNOWN = "unknown"
    """The node runs, but requires a certificate or is of a build before 0.4.0."""


async def probe(node: str, address: Address, cluster_id: str) -> ProbeResult:
    """Return the state of `node` of the cluster `cluster_id`."""
    with suppress(OSError):
        for ip in await Resolver().resolve(address[0], LOOKUP_S):
            state = await _probe_at(node, (ip, address[1]), cluster_id)
            if state is not ProbeResult.ABSENT:
                return state
    return ProbeResult.ABSENT


async def _probe_at(node: str, address: Address, cluster_id: str) -> ProbeResult:
    hello = Hello(PROTOCOL, _NAME, cluster_id, None, "", address, 0, node, NEWEST_LEVEL)
    try:
        async with asyncio.timeout(RESPONSE_S):
            reader, writer = await asyncio.open_connection(*address)
            with closing(writer):
                writer.write(b"".join(encode_frame(hello)))
                state = await _read_response(reader)
    except OSError, BadFrame:
        return ProbeResult.ABSENT
    if state is None:
        return ProbeResult.UNKNOWN if await _may_speak_tls(address) else ProbeResult.ABSENT
    return state


async def _may_speak_tls(address: Address) -> bool:
    """Return False if the port also closes a TLS connection without a response.

    A port forwarder does that when the node behind it is gone.
    """
    hello = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="probe").do_handshake()
    try:
        async with asyncio.timeout(RESPONSE_S):
            reader, writer = await asyncio.open_connection(*address)
            with closing(writer):
                writer.write(hello.read())
                return bool(await reader.read(1))
    except OSError as error:
        return isinstance(error, TimeoutError)


async def _read_response(reader: asyncio.StreamReader) -> ProbeResult | None:
    """Return None if the connection closes without a response."""
    try:
        size, digest = FRAME_HEAD.unpack(await reader.readexactly(FRAME_HEAD.size))
        body = await reader.readexactly(min(size, REFUSAL_BYTES_MAX))
    except ConnectionError, asyncio.IncompleteReadError:
        return None
    refusal = decode_message(memoryview(body), digest)
    if not isinstance(refusal, Refusal) or not refusal.is_stranger:
        return ProbeResult.ABSENT
    if refusal.has_leader is None:
        return ProbeResult.UNKNOWN
    return ProbeResult.HAS_LEADER if refusal.has_leader else ProbeResult.LEADERLESS
