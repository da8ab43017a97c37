"""A node in the test's process whose memory for responses is full."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def no_room(node: Any) -> Iterator[int]:
    """Count far more unsent bytes than the node has room for, and yield their number."""
    responses = node.context.responses
    responses.count_unsent(size := 2 * responses.bytes_max)
    try:
        yield size
    finally:
        responses.count_unsent(-size)
