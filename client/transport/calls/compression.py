"""Compression of request bodies for the link alone: the node stores what it would without it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from time import monotonic
from typing import Any, Final

from ...errors import BatchTooLarge, CuteError, InvalidRequest
from ..links.failures import NoRoute
from ..links.proxies import is_from_proxy
from .call import Call
from .numbering import Send
from .retry import Attempts

BODY_BYTES_MIN: Final = 4096
"""Smallest body that is compressed."""
REFUSED_S: Final = 600.0
"""Time for which bodies are sent as they are, after a node or proxy has accepted only that."""
_GATEWAY_REFUSALS: Final = tuple(str(NoRoute(status)) for status in (400, 415, 501))


class BodyCompression:
    """One client's use of a `Content-Encoding`."""

    def __init__(self, encoding: str, compress: Callable[[bytes], bytes]) -> None:
        self._encoding = encoding
        self._compress = compress
        self._resumes_at = float("-inf")

    async def attempt[T](
        self, send: Send[T], call: Call, node: str, attempts: Attempts, decode: Callable[[Any], T]
    ) -> T | CuteError:
        """Send an attempt compressed, and again as it is if the encoding may have been refused."""
        compressed = self._compressed(call)
        outcome = await send(compressed or call, node, attempts, decode)
        if compressed is not None and _may_refuse_encoding(outcome):
            outcome = await send(call, node, attempts, decode)
            if not _may_refuse_encoding(outcome):
                self._resumes_at = monotonic() + REFUSED_S
        return outcome

    def _compressed(self, call: Call) -> Call | None:
        if call.body is None or len(call.body) < BODY_BYTES_MIN or monotonic() < self._resumes_at:
            return None
        body = self._compress(call.body)
        if len(body) >= len(call.body):
            return None
        headers = {**call.headers, "Content-Encoding": self._encoding}
        return replace(call, headers=headers, body=body, framed=None)


def _may_refuse_encoding(outcome: object) -> bool:
    if not isinstance(outcome, CuteError) or isinstance(outcome, BatchTooLarge):
        return False
    is_barred = is_from_proxy(outcome) and not outcome.retryable
    is_invalid = isinstance(outcome, InvalidRequest) or outcome.detail.endswith(_GATEWAY_REFUSALS)
    return is_barred or is_invalid
