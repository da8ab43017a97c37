"""Keeps the speed of the test machine out of the findings of `cute doctor`."""

from __future__ import annotations

import math
from contextlib import AbstractContextManager, nullcontext
from unittest import mock

from cute_logger.common.health import resources

from .simulation import IS_SIMULATED


def ignoring_latency() -> AbstractContextManager[object]:
    """Disable `slow_disk` and `slow_network` in this process, unless its time is simulated.

    On a busy machine, one slow fsync causes a finding for a minute.
    """
    if IS_SIMULATED:
        return nullcontext()
    return mock.patch.multiple(
        resources, FILES_SLOW_MS=math.inf, FSYNC_SLOW_MS=math.inf, ROUND_TRIP_SLOW_MS=math.inf
    )
