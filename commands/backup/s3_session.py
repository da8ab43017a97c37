"""An HTTP session for s3fs in which every request has a limit on its time without progress.

aiohttp's read timeout is such a limit for downloads, but not for uploads. It does not run while an
upload waits for `100 Continue` or for the server to read, and it does run while a slow link still
drains the socket's buffer. So uploads use connections without it, and are watched here.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import os
import re
import time
from io import BytesIO
from typing import Any, Self

from aiobotocore.config import AioConfig
from aiobotocore.httpsession import AIOHTTPSession
from aiohttp.payload import Payload
from botocore.exceptions import BotoCoreError, ReadTimeoutError
from botocore.session import Session

from ..platforms.sockets import unacknowledged_bytes
from .deadlines import POLL_S, SLOWEST_BYTES_PER_S, Abandoned, Call, Stalled, current_call

IS_SUPPORTED = "http_session_cls" in inspect.signature(AioConfig).parameters
"""False for the oldest versions of aiobotocore that s3fs accepts."""
ATTEMPTS = 6
"""Attempts in botocore's retry mode `legacy`, which pauses for random times of up to 1, 2, 4, 8 and
16 s. With its own five, one request in 1,500 would give up within a second."""
TIMEOUTS_MAX = 125
"""Stalled time after which a request fails, in read timeouts."""
UPLOAD_TIMEOUTS_MAX = 31
"""The same for an upload, which waits for 1, 2, 4, 8 and 16."""
RETRIED_TIMEOUTS_MAX = 7
"""The same if the caller retries. Long limits would delay its recovery after an outage."""
_DEFAULT_READ_S = 15.0
_CHUNK_BYTES = 256 << 10
_CONTENT_RANGE = re.compile(r"bytes ([0-9]+)-([0-9]+)/")


def retry_options(chosen: dict[str, Any], profile: str | None) -> dict[str, Any]:
    """Return botocore's option `retries`: `chosen`, and patient defaults where the user has none.

    The default mode of botocore gives up within 0.15 s. The option overrides variables and files.
    """
    try:
        in_file = Session(profile=profile).get_scoped_config()
    except BotoCoreError:  # a missing profile or a bad file, which each request reports
        in_file = {}
    if "mode" in chosen or "retry_mode" in in_file or "AWS_RETRY_MODE" in os.environ:
        return dict(chosen)
    if "max_attempts" in chosen or "max_attempts" in in_file or "AWS_MAX_ATTEMPTS" in os.environ:
        return {"mode": "legacy"} | chosen
    return {"mode": "legacy", "total_max_attempts": ATTEMPTS} | chosen


class _WatchedBody(Payload):
    """An upload's body that can tell how far it has got."""

    def __init__(self, body: Any) -> None:
        super().__init__(body)
        self._source = BytesIO(body) if isinstance(body, bytes | bytearray) else body
        self._transport: asyncio.Transport | None = None
        self._written = 0
        self._is_written = False

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("an upload's body is not text")

    async def write(self, writer: Any) -> None:
        self._transport = writer.transport
        self._source.seek(0)  # aiohttp sends it again after a redirect
        while chunk := await self._read_chunk():
            self._written += len(chunk)
            await writer.write(chunk)
        self._is_written = True

    async def _read_chunk(self) -> bytes:
        result = self._source.read(_CHUNK_BYTES)  # a coroutine if botocore appends a checksum
        chunk: bytes = await result if inspect.isawaitable(result) else result
        return chunk

    def delivered_bytes(self) -> int:
        """Return about how many bytes have left this machine's buffers."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return self._written
        buffered = transport.get_write_buffer_size()
        return self._written - buffered - unacknowledged_bytes(transport.get_extra_info("socket"))

    def hidden_bytes(self) -> int:
        """Return the body's size once all of it has left: a proxy may still be forwarding it."""
        is_delivered = self._is_written and self.delivered_bytes() == self._written
        return self._written if is_delivered else 0

    def abort(self) -> None:
        """Drop the connection. Closing it would wait for the server to read what is buffered."""
        if self._transport is not None:
            self._transport.abort()


def _supply_length(response: Any) -> None:
    """Give a range the length that a proxy has removed; botocore then notices a missing end."""
    headers = response.headers
    found = _CONTENT_RANGE.match(headers.get("content-range", ""))
    if found and "content-length" not in headers:
        headers["content-length"] = str(int(found[2]) - int(found[1]) + 1)


def _timeouts_max(call: Call, *, is_upload: bool) -> int:
    if call.watchdog.caller_retries:
        return RETRIED_TIMEOUTS_MAX
    return UPLOAD_TIMEOUTS_MAX if is_upload else TIMEOUTS_MAX


class DeadlineSession(AIOHTTPSession):  # type: ignore[misc]
    """The `http_session_cls` of aiobotocore. It serves only calls that a `Watchdog` runs."""

    def __init__(self, *, timeout: tuple[float | None, float | None], **options: Any) -> None:
        connect_s, read_s = timeout
        self._read_s = read_s or _DEFAULT_READ_S
        super().__init__(timeout=(connect_s, self._read_s), **options)
        self._uploads = AIOHTTPSession(timeout=(connect_s, None), **options)
        self._upload_slots = asyncio.Semaphore(options["max_pool_connections"])
        """Keeps the wait for a free connection out of an upload's deadline."""

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        await self._uploads.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._uploads.__aexit__(*error)
        await super().__aexit__(*error)

    async def send(self, request: Any) -> Any:
        """Send a request. Raises ReadTimeoutError, which botocore retries, and at last Stalled."""
        call = current_call.get(None)
        if call is None or call.is_abandoned:  # also when the garbage collector closes a file
            raise Abandoned
        is_upload = request.method == "PUT" and bool(request.body)
        # Adding the time lost so far doubles the limit.
        limit_s = self._read_s + call.stalled_s if is_upload else self._read_s
        call.hidden_bytes = 0
        try:
            if is_upload:
                async with self._upload_slots:
                    response = await self._upload(request, call, limit_s)
            else:
                response = await super().send(request)
                _supply_length(response)
        except ReadTimeoutError:
            call.stalled_s += limit_s
            may_be_moving = limit_s < call.hidden_bytes / SLOWEST_BYTES_PER_S
            stalled_s_max = _timeouts_max(call, is_upload=is_upload) * self._read_s
            if call.stalled_s >= stalled_s_max and not may_be_moving:
                raise Stalled(call.stalled_s) from None
            call.watchdog.report_retry(Stalled(limit_s))
            raise
        call.stalled_s = 0.0
        return response

    async def _upload(self, request: Any, call: Call, limit_s: float) -> Any:
        watched = copy.copy(request)  # botocore rewinds the original's body for a retry
        watched.body = body = _WatchedBody(request.body)
        sending = asyncio.create_task(self._uploads.send(watched))
        delivered = 0
        progress_at = time.monotonic()
        try:
            while not call.is_abandoned:
                await asyncio.wait([sending], timeout=POLL_S)
                if sending.done():
                    return sending.result()
                call.hidden_bytes = body.hidden_bytes()
                if (now_delivered := body.delivered_bytes()) != delivered:
                    delivered = now_delivered
                    call.progress_at = progress_at = time.monotonic()
                elif time.monotonic() >= progress_at + limit_s:
                    raise ReadTimeoutError(endpoint_url=request.url)
            raise Abandoned
        finally:
            if sending.cancel():
                body.abort()
                await asyncio.gather(sending, return_exceptions=True)
