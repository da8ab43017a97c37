"""Errors that nodes log count as violations, unless an injected fault explains them."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from .cluster import Cluster
from .modes import DAMAGE

PACKAGE = "cute_logger"
MAY_LOG_ERRORS = ("cute_logger.replication.streams.snapshots.catchup",)
"""Loggers that may always log errors: a snapshot fetched before a power loss may be torn."""
MAY_LOG_ERRORS_ON_ROT = (
    "cute_logger.replication.streams.repair.scrub",
    "cute_logger.replication.engine.log_writer",
    "cute_logger.replication.engine.recovery.startup",
    "cute_logger.replication.engine.health.rollbacks",
    "cute_logger.replication.raft.leading",
    "cute_logger.replication.streams.snapshots.source",
)


class ErrorLog(logging.Handler):
    """A log handler that reports a violation for each error that no injected fault explains.

    Damage without injected bit rot is a bug, even if it is repaired.
    """

    def __init__(self, world: Cluster) -> None:
        super().__init__(logging.ERROR)
        self._world = world
        rots = not DAMAGE.isdisjoint(world.mode.faults)
        self._may_log_errors = MAY_LOG_ERRORS + (MAY_LOG_ERRORS_ON_ROT if rots else ())

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno == logging.ERROR and record.name not in self._may_log_errors:
            facts = getattr(record, "reason", "")
            self._world.checks.violate("damage", f"{record.getMessage()}: {facts}")


@contextmanager
def capture_errors(world: Cluster) -> Iterator[None]:
    """Route the nodes' logged errors to `ErrorLog`, and suppress all other log output."""
    logger, handler = logging.getLogger(PACKAGE), ErrorLog(world)
    level, propagate = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.ERROR)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate
