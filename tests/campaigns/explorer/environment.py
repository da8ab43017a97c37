"""Replaces the clock and the randomness of Raft's code, so that a schedule repeats exactly."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from types import SimpleNamespace

import pytest

from cute_logger.replication.config import Timing
from cute_logger.replication.raft import leading, upstream
from cute_logger.replication.runtime import clock

TIMING = Timing()
CLOCK = SimpleNamespace(now=0.0)
"""The time of the node whose event is running. Each node has its own clock."""
JITTER = SimpleNamespace(random=lambda: 0.5)
"""The randomness of election timeouts. A schedule needs none: it says whose timer fires first."""


@contextmanager
def controlled_environment() -> Iterator[None]:
    read_clock = partial(getattr, CLOCK, "now")
    pysyncobj_module, _ = upstream.CLOCK
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clock, "now", read_clock)
        patch.setattr(*upstream.CLOCK, read_clock)
        patch.setattr(*upstream.RANDOM, JITTER)
        patch.setattr(upstream.Peer, "__hash__", lambda peer: ord(peer.id))
        # These two only save time: messages are not encoded, and no method is `@replicated`.
        patch.setattr(leading, "pack_entries", list)
        patch.setattr(pysyncobj_module, "dir", lambda instance: [], raising=False)
        disabled_level = logging.root.manager.disable
        logging.disable(logging.CRITICAL)
        try:
            yield
        finally:
            logging.disable(disabled_level)


@contextmanager
def random_timeouts() -> Iterator[None]:
    """Give timeouts their jitter, which ends split votes while all clocks run together."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JITTER, "random", Random(0).random)
        yield
