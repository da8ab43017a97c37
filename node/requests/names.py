"""The names that clients give: checks of all, and the stored stream that a name refers to."""

from __future__ import annotations

import re
from collections.abc import Container
from functools import lru_cache
from typing import Final, NamedTuple

from ...common.partitions import is_bare, is_global_order, order_patterns, public_name, stored_name
from ...replication.model.types import TO_FIRST, UNROUTED, Routing
from .problems import Problem, invalid

_KEY: Final = re.compile(r"[\x21-\x7e]{1,256}", re.ASCII)


def checked_key(key: str, field: str) -> str:
    """Validate an idempotency key and return it. Raises Problem `invalid_request`."""
    if not _KEY.fullmatch(key):
        raise invalid(field, "expected 1 to 256 visible ASCII characters")
    return key


PRODUCER_CHARS_MAX: Final = 256
"""Maximum length of a producer's name, which may contain any characters."""
_NAME: Final = r"(?!\.\.?\Z)[A-Za-z0-9._-]{1,249}"
"""Pattern of stream and group names, as in Kafka; `.` and `..` are invalid in a URL path."""
GROUP_NAME: Final = re.compile(_NAME, re.ASCII)
STREAM_NAME: Final = re.compile(_NAME + r"(?:@[1-9][0-9]{0,2})?", re.ASCII)
"""The stored name of a stream, or of one of its partitions."""
_GIVEN_STREAM_NAME: Final = re.compile(_NAME + r"(?:@(?:0|[1-9][0-9]{0,2}))?", re.ASCII)
_PATTERN: Final = re.compile(r"[A-Za-z0-9._*-]{1,249}(?:@[0-9*]{1,3})?", re.ASCII)
PATTERNS_MAX: Final = 5_000
"""Maximum number of names and patterns in one read of the global order."""
WILDCARDS_MAX: Final = 100
"""Maximum total number of `*` wildcards in one read's stream patterns."""
ORDER_CHARS_MAX: Final = 1_000
"""Maximum length of the `@patterns` name under which a group commits a global-order cursor."""
INDEX_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}", re.ASCII)


class StreamName(NamedTuple):
    """A name that a client gave, resolved."""

    stored: str
    """The name in the replicated state: `orders` for `orders@0`."""
    is_bare: bool
    """True if it names no partition, and so means the whole topic if the stream is one."""
    has_earlier_meaning: bool = False
    """True for a bare name that `Cute-First-Partition` lists. It means the first partition, except
    to conditions, `partition=`, lists of partitions, and changes of the stream."""
    routing: Routing | None = None
    """The routing with which an append by this name begins."""

    @property
    def reaches_topic(self) -> bool:
        """Whether those exceptions apply to the topic."""
        return self.is_bare or self.has_earlier_meaning

    @property
    def is_first_partition(self) -> bool:
        return not self.is_bare and is_bare(self.stored)

    def checked_route(self, route_id: str) -> str:
        """Return the `if_route` of an append by this name. Raises Problem `invalid_request`."""
        if self.reaches_topic:
            raise invalid("if_route", f"expected the name of a partition, got {self.stored}")
        return route_id

    def __str__(self) -> str:
        return public_name(self.stored) if self.is_first_partition else self.stored


def resolve_name(name: str, first_partitions: Container[str] = ()) -> StreamName:
    """Resolve a valid name of a stream, or of a group's position.

    `first_partitions` has the entries of the header `Cute-First-Partition`. A bare name means
    `NAME@0` if that is among them, and has its earlier meaning if it is among them itself.
    """
    if not is_bare(name):
        return StreamName(stored_name(name), is_bare=False)
    if public_name(name) in first_partitions:
        return StreamName(name, is_bare=False)
    if name in first_partitions:
        return StreamName(name, is_bare=False, has_earlier_meaning=True, routing=TO_FIRST)
    return StreamName(name, is_bare=True, routing=UNROUTED)


@lru_cache(256)  # only valid names are kept, and those are short
def checked_stream(field: str, name: str, *, writes: bool, is_position: bool = False) -> StreamName:
    """Validate and resolve the name of a stream, or of a group's position. Raises Problem."""
    check = checked_position if is_position else checked_name
    return resolve_name(check(field, name, writes=writes))


def checked_index(field: str, name: str) -> str:
    """Validate a secondary index name and return it. Raises Problem `invalid_request`."""
    if not INDEX_NAME.fullmatch(name):
        received = name if len(name) <= 64 else name[:63] + "…"
        raise invalid(field, f"must match [a-z0-9][a-z0-9._-]{{0,63}}, got {received!r}")
    return name


def checked_patterns(field: str, text: str) -> str:
    """Validate and return comma-separated stream patterns. Raises Problem `invalid_request`."""
    patterns = text.split(",")
    if len(patterns) > PATTERNS_MAX or text.count("*") > WILDCARDS_MAX:
        raise invalid(
            field, f"expected at most {PATTERNS_MAX:,} names and {WILDCARDS_MAX} wildcards"
        )
    for each in patterns:
        if not _PATTERN.fullmatch(each):
            expected = "stream names with * as a wildcard, such as orders-*,stock"
            raise invalid(field, f"expected {expected}, got {each[:128]!r}")
    return text


def checked_position(field: str, name: str, *, writes: bool) -> str:
    """Validate and return the name under which a group commits its position.

    Raises Problem. The name is a stream name, or `@` followed by stream patterns for the global
    order.
    """
    if not is_global_order(name):
        return checked_name(field, name, writes=writes)
    if len(name) > ORDER_CHARS_MAX:
        raise invalid(field, f"patterns exceed {ORDER_CHARS_MAX:,} characters")
    checked_patterns(field, order_patterns(name))
    return name


@lru_cache(256)  # only valid names are kept, and those are short
def checked_name(field: str, name: str, *, writes: bool) -> str:
    """Validate and return a stream or group name. Raises Problem `invalid_request`, `forbidden`."""
    if not (GROUP_NAME if field == "group" else _GIVEN_STREAM_NAME).fullmatch(name):
        received = name if len(name) <= 128 else name[:127] + "…"
        raise invalid(field, f"expected up to 249 letters, digits and . _ -, got {received!r}")
    if writes and name.startswith("_"):
        raise Problem("forbidden", f"{field} {name}: names that begin with _ are reserved")
    return name
