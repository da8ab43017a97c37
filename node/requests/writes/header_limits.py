"""Limits on the number of headers in an append.

A header takes as little as three bytes in a request and over a hundred once it is decoded, so the
size limits alone do not bound memory and time. Both limits are above what fits in a record of 1 MiB
and an append of 4 MiB, so only streams with a raised `max.message.bytes` can reach them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from cute_logger.common.headers import HEADER_LIST

from ..problems import invalid

RECORD_HEADERS_MAX: Final = 2**19
APPEND_HEADERS_MAX: Final = 1_500_000
_PAIR_BYTES_MIN: Final = len('["",""],')


def check_header_counts(counts: Sequence[int]) -> int:
    """Check the records' header counts against the limits; return their sum. Raises Problem."""
    total = sum(counts)
    if total > RECORD_HEADERS_MAX and (most := max(counts)) > RECORD_HEADERS_MAX:
        field = f"records[{counts.index(most)}].headers"
        raise invalid(field, f"expected at most {RECORD_HEADERS_MAX} headers, got {most} or more")
    if total > APPEND_HEADERS_MAX:
        detail = f"expected at most {APPEND_HEADERS_MAX} headers in total, got {total} or more"
        raise invalid("records", detail)
    return total


def header_count(headers: Mapping[str, str]) -> int:
    """Return a record's number of headers, estimated if they are stored as an encoded list."""
    text = headers.get(HEADER_LIST)
    if text is None:
        return len(headers)
    return max(len(headers), min(len(text) // _PAIR_BYTES_MIN, text.count("[") - 1))
