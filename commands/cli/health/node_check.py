"""`cute node --check`: would this node start and work here? Nothing is changed."""

from __future__ import annotations

from typing import Final

from cute_logger.node.config import NodeConfig

from ...health.preflight import (
    ATTENTION,
    CLOCK_OFF_S,
    CONNECT_S,
    FAILED,
    FSYNC_SLOW_S,
    OK,
    run_checks,
)

__all__ = ["ATTENTION", "CLOCK_OFF_S", "CONNECT_S", "FAILED", "FSYNC_SLOW_S", "OK", "check"]

WORDS: Final = ("ok", "attention", "cannot start")


def check(config: NodeConfig) -> int:
    """Print one line per check, and return the exit code."""
    worst = OK
    for weight, text in run_checks(config):
        print(f"{WORDS[weight]}: {text}", flush=True)
        worst = max(worst, weight)
    return worst
