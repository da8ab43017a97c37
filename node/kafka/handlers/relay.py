"""Forwarding to the leader of Kafka requests that clients may send to any broker."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Final

from ..addresses import connect
from ..calls import Call
from ..late_forwards import may_forward
from ..protocol.envelope import SIZE, encode_request, parse_response
from ..protocol.fields import MalformedRequest, Values
from ..protocol.messages import MESSAGES, SASL_AUTHENTICATE, Message
from ..summaries import RELAY_CLIENT

_TIMEOUT_S: Final = 5.0


async def forward_to_leader(call: Call, message: Message) -> Values | None:
    """Forward the request with the client's own token; return the leader's response, if any."""
    context = call.broker.context
    status = context.live_replica().status
    if status.leader_http is None or call.client == RELAY_CLIENT:  # it is forwarded only once
        return None
    if not await may_forward(call, message.name) or (url := status.leader_http) is None:
        return None
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            reader, writer = await connect(context, url)
            with closing(writer):
                if call.secret is not None:
                    token = {"data": [b"\0relay\0", call.secret.encode()]}
                    await _send_request(reader, writer, MESSAGES[SASL_AUTHENTICATE], 0, token)
                if not await may_forward(call, message.name):  # it may have stalled just now
                    return None
                return await _send_request(reader, writer, message, call.version, call.fields)
    except OSError, TimeoutError, asyncio.IncompleteReadError, MalformedRequest:
        return None


async def _send_request(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    message: Message,
    version: int,
    fields: Values,
) -> Values:
    writer.write(b"".join(encode_request(message, version, RELAY_CLIENT, fields)))
    (size,) = SIZE.unpack(await reader.readexactly(SIZE.size))
    return parse_response(message, version, await reader.readexactly(size))
