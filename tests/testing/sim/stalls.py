"""A scenario with $STALL_S as the stall threshold; it counts warnings in $STALL_COUNT_FILE."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from cute_logger import Client
from cute_logger.node import event_loop

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim


def simulate(sim: Sim) -> None:
    warnings: list[logging.LogRecord] = []
    logging.getLogger(event_loop.__name__).addFilter(warnings.append)
    vars(event_loop).update(STALL_S=float(os.environ["STALL_S"]), QUIET_S=0)

    def write() -> None:
        with Client(sim.urls) as client:
            client.create_stream("orders")
            client.produce("orders", "an order")

    sim.run("shop", write)
    sim.eventually(lambda: Path(os.environ["STALL_COUNT_FILE"]).write_text(str(len(warnings))) > 0)
