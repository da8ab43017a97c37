"""The table of a node's clients: who has used which stream, how often, and when last."""

from __future__ import annotations

import time
from collections import OrderedDict
from typing import Final, TypeAlias

import msgspec

from cute_logger.common.partitions import topic_of

from .summary import STREAM_CHARS_MAX, UNAVAILABLE, AccessKind, RequestSummary, Sender

ROWS_MAX: Final = 10_000
STREAM_CHARS_TOTAL_MAX: Final = 500_000
"""Limit on the total length of the rows' stream names; one request can name hundreds."""
_NOT_FAILURES: Final = UNAVAILABLE | {"unknown_key", "stale_ticket"}
"""Errors that are an ordinary result, or a step of the protocol."""

RowKey: TypeAlias = tuple[str, Sender, str, AccessKind]
"""The token's name, the sender, the stream without its partition, and the kind of access."""


class Usage(msgspec.Struct, gc=False):
    requests: int = 0
    errors: int = 0
    last_at: float = 0.0
    """Unix time at which the last request ended."""
    last_error: str | None = None
    unsent_bytes: int = 0
    """Bytes that wait for the client; only in reports."""


class ClientTable:
    """The most recently used rows, in memory."""

    def __init__(self) -> None:
        self.rows: OrderedDict[RowKey, Usage] = OrderedDict()
        """The rows, least recently used first."""
        self.dropped = 0
        self._stream_chars = 0
        self.complete_since = time.time()
        """Unix time after which every request has its row: the start, or a dropped row's last use.
        """

    def record(self, request: RequestSummary) -> None:
        if request.errors:
            self._record_with_errors(request)
        elif request.access == "other" or not request.streams:
            self._count(request, "", "other")
        else:
            for stream in request.streams:
                self._count(request, stream, request.access)

    def _record_with_errors(self, request: RequestSummary) -> None:
        codes = dict(request.errors)
        if request.access == "other" and not request.precedes_appends:
            _, first_code = request.errors[0]
            outcomes: dict[str, str | None] = {"": first_code}
        else:
            outcomes = dict.fromkeys(request.streams) | codes
        may_have_read = request.access == "read" and request.has_waited
        for stream, code in outcomes.items():
            if code in UNAVAILABLE and not may_have_read:
                self._count(request, "", "other")  # its retry will count for the stream
                continue
            usage = self._count(request, stream, request.access)
            if code is not None and code not in _NOT_FAILURES:
                usage.errors += 1
                usage.last_error = code

    def _count(self, request: RequestSummary, stream: str, access: AccessKind) -> Usage:
        whole_stream = topic_of(stream[:STREAM_CHARS_MAX])
        key = request.caller.name, request.sender, whole_stream, access
        try:
            usage = self.rows[key]
        except KeyError:
            usage = self._add_row(key)
        self.rows.move_to_end(key)
        usage.requests += request.count
        usage.last_at = time.time()
        return usage

    def _add_row(self, key: RowKey) -> Usage:
        _, _, stream, _ = key
        self._stream_chars += len(stream)
        while len(self.rows) >= ROWS_MAX or self._stream_chars > STREAM_CHARS_TOTAL_MAX:
            self._drop_oldest_row()
        usage = self.rows[key] = Usage()
        return usage

    def _drop_oldest_row(self) -> None:
        (_, _, stream, _), usage = self.rows.popitem(last=False)
        self._stream_chars -= len(stream)
        self.dropped += 1
        self.complete_since = usage.last_at
