"""The clock for leases."""

from __future__ import annotations

import time

import pytest

from cute_logger.client.host.uptime import uptime_s


def test_clock_works_if_python_lacks_the_constant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Builds against an old C library have no CLOCK_BOOTTIME."""
    before = uptime_s()
    with monkeypatch.context() as patch:
        patch.delattr(time, "CLOCK_BOOTTIME", raising=False)
        without = uptime_s()
    assert before <= without <= uptime_s()
