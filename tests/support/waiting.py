"""Waiting for a condition, with a deadline."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

DEADLINE_S = 120.0
"""Seconds to wait for something that happens soon, even on a busy machine."""


async def until(
    condition: Callable[[], Any], what: str = "the condition", deadline_s: float = DEADLINE_S
) -> Any:
    """Poll `condition`, which may be async, and return its first true result, or time out."""
    try:
        async with asyncio.timeout(deadline_s) as deadline:
            while True:
                result = condition()
                sends_request = inspect.isawaitable(result)
                if result := await result if sends_request else result:
                    return result
                await asyncio.sleep(0.1 if sends_request else 0.005)
    except TimeoutError:
        if not deadline.expired():
            raise
        raise AssertionError(f"not within {deadline_s} s: {what}") from None


def until_blocking(condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
    """Like `until`, for tests without an event loop."""
    deadline = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {deadline_s} s: the condition"
        time.sleep(0.02)


def until_replicated(urls: Sequence[str]) -> None:
    """Wait until these nodes have applied every acknowledged write.

    A new process has no session, so it may read at a follower that lacks the previous one's writes.
    """

    def is_current(url: str) -> bool:
        with closing(HTTPConnection(url.removeprefix("http://"), timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/v1/streams?consistency=linearizable")
            response = connection.getresponse()
            response.read()
            return response.status == 200

    until_blocking(lambda: all(map(is_current, urls)))
