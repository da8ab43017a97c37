"""The description of a request that all protocols give to `Activity`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec

from ..admission.access import Caller

AccessKind: TypeAlias = Literal["read", "write", "other"]
"""A request's use of records: it reads them, appends them, or does neither."""
ProtocolName: TypeAlias = Literal["http", "frames", "kafka"]
StreamError: TypeAlias = tuple[str, str]
"""The requested stream, empty if there is none, and a code of `problems.TABLE`."""

STREAM_CHARS_MAX: Final = 255
"""Length to which a requested stream's name is cut; a valid one is shorter."""
UNAVAILABLE: Final = frozenset({"no_leader", "not_ready", "not_caught_up", "shutting_down"})
"""Errors that send a client to another node."""
CREATION_FORBIDDEN: Final = "creation_forbidden"
"""The code for a missing topic that a Kafka client asks to have created, but may not write to.

It is not in `problems.TABLE`, and alarms nobody: many consumers ask for that while they wait.
"""


class Sender(msgspec.Struct, frozen=True, gc=False):
    """The program at the other end of a connection."""

    protocol: ProtocolName
    address: str | None
    name: str = ""
    """The name that it gives itself: any text of at most `NAME_CHARS_MAX` characters."""


class RequestSummary(msgspec.Struct, gc=False):
    """A request without its content: it has no keys, values, parameters or secrets."""

    route: tuple[str, str]
    """The labels `route` and `method` of the request metrics."""
    caller: Caller
    sender: Sender
    access: AccessKind
    streams: Collection[str]
    """The requested streams, partitions or patterns, which may be invalid."""
    began: float
    """The `perf_counter` at its start."""
    has_waited: bool = False
    """Whether it waited on purpose, so that its duration says nothing about the node."""
    is_gone: bool = False
    """Whether the client left before the response was complete."""
    request_id: str | None = None
    errors: Sequence[StreamError] = ()
    """The request's error, or those of its parts."""
    precedes_appends: bool = False
    """Whether a producer cannot append unless this request succeeds, such as a login."""
    count: int = 1
    """Number of equal, successful requests that it stands for."""

    def for_first_stream(self) -> RequestSummary:
        """Return a summary that is small enough to keep: without errors and other streams."""
        first = [min(self.streams)[:STREAM_CHARS_MAX]] if self.streams else []
        return msgspec.structs.replace(self, streams=first, errors=())

    def log_fields(self) -> dict[str, object]:
        """Return the fields that identify the request in a log line."""
        path, method = self.route
        is_http = self.sender.protocol == "http"
        fields: dict[str, object] = {
            "operation": f"{method} {path}" if is_http else f"{self.sender.protocol} {method}",
            "token": self.caller.name,
            "client": printable(self.sender.name),
            "address": self.sender.address or "",
        }
        if self.request_id is not None:
            fields["request_id"] = self.request_id
        return fields


class UnsentResponse(NamedTuple):
    """The bytes that wait for the client of one connection, and the request that they count for."""

    request: RequestSummary
    size: int


def printable(text: str) -> str:
    """Escape control characters, and the surrogates that stand for bytes that are not UTF-8."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
