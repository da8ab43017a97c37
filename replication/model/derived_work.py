"""Errors in derived work (indexing, compaction, job dispatch, format conversion).

They are counted and logged, and never stop the node.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ...common.rate_limit import rate_limited
from ...storage.errors import Damaged, Poisoned
from .metrics import Counters, DerivedWork

logger = logging.getLogger(__name__)

DISK_ERRORS: Final = (OSError, Damaged, Poisoned)
"""Disk errors, as opposed to errors caused by a record; derived work must not swallow them."""
FAILED: Final = "%s of stream %s failed: %s"
UNDECODABLE: Final = (
    "index %s of stream %s is missing records: the batch at offset %s cannot be decoded (%s)"
)
_NAMES: Final = {"jobs": "job dispatch", "conversion": "format conversion"}


def describe_error(error: Exception) -> str:
    return f"{type(error).__name__}: {error!s:.200}"


def report(measures: Counters, work: DerivedWork, stream: str, error: Exception) -> None:
    """Count and log an error in derived work. Call it on the event loop."""
    measures.derived_work_errors[work] += 1
    logger.error(
        FAILED,
        _NAMES.get(work, work),
        stream,
        describe_error(error),
        extra=rate_limited(stream=stream),
        exc_info=error,
    )


@contextmanager
def reporting_errors(measures: Counters, work: DerivedWork, stream: str) -> Iterator[None]:
    """Count and log any exception raised in the `with` block, then re-raise it."""
    try:
        yield
    except Exception as error:
        report(measures, work, stream, error)
        raise
