"""Scenarios whose histories and verdicts `test_histories.py` reads; the seed selects one."""

from __future__ import annotations

import os
import signal
import sys
import time

from cute_logger import Client
from cute_logger.testing.sim import Sim


def calls(sim: Sim) -> None:
    def app() -> None:
        with Client(sim.urls) as log:
            log.produce("loans", json={"due": None, "id": 7}, if_offset=0, create=True)
            log.produce("loans", json=None, key=None)
            receipt = log.produce("loans", value=["a", "b"])
            sim.note(str(receipt.index))
            log.read("loans", after=receipt.index)
            log.read("loans", 3, limit=1, consistency="linearizable")

    sim.run("app", app)
    sim.eventually(lambda: True)


def exits(sim: Sim) -> None:
    lives = [
        lambda: os.kill(os.getpid(), signal.SIGKILL),
        lambda: os._exit(-9),
        lambda: sys.exit(3),
        lambda: 1 / 0,
        lambda: None,
    ]
    sim.run("app", lambda: lives.pop(0)())
    sim.eventually(lambda: not lives)


def errors(sim: Sim) -> None:
    recovered = [lambda: 1 / 0, lambda: None]
    running = [lambda: 1 / 0, lambda: time.sleep(60)]
    looping = [lambda: 1 / 0] * 10
    for name, lives in {"recovered": recovered, "running": running, "looping": looping}.items():
        sim.run(name, lambda left: left.pop(0)(), lives)
    sim.always(lambda log: bool(recovered or running or len(looping) > 8))
    sim.eventually(lambda: False)


def simulate(sim: Sim) -> None:
    (calls, exits, errors)[sim.seed](sim)
