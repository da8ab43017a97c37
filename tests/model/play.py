"""Run one seed of the model test: start a cluster, apply random operations, compare, restore."""

from __future__ import annotations

import asyncio
import importlib
import logging
import pkgutil
from functools import partial
from pathlib import Path
from random import Random

import aiohttp

from . import features
from .compare import compare
from .features.backups import restore
from .features.streams import create_stream
from .run import DEADLINE_S, OPERATIONS, Operation, Run

for _module in pkgutil.iter_modules(features.__path__):
    importlib.import_module(f"{features.__name__}.{_module.name}")

STEPS = 80
FAILOVER_SHARE = 0.1
"""The probability that the leader is killed during an operation that has `is_retried`."""


def schedule(seed: int, steps: int) -> list[str]:
    """Return every operation once, plus more drawn with weights that depend on the seed."""
    random, names = Random(seed), sorted(OPERATIONS)
    weights = [OPERATIONS[name].weight * random.choice([0.2, 1, 1, 3]) for name in names]
    chosen = names + random.choices(names, weights, k=max(0, steps - len(names)))
    random.shuffle(chosen)
    return chosen


async def play(seed: int, folder: Path, steps: int = STEPS) -> Run:
    """Run a seed and return the run. Exceptions carry the steps so far as a note."""
    logging.disable(logging.ERROR)  # gaps, failovers and failed jobs are all intended
    async with aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=DEADLINE_S),
        connector=aiohttp.TCPConnector(force_close=True),
    ) as http:
        run = Run(seed, folder, http)
        try:
            await run.step("start", _start)
            for name in schedule(seed, steps):
                await run.step(name, partial(_operate, OPERATIONS[name]))
            for node in run.cluster.http:
                await run.step("compare", partial(compare, node=node))
            await run.step("restore", restore)
            await run.step("stop", Run.leave)
        except BaseException as error:
            error.add_note(f"seed {seed}, in {folder}:\n  " + "\n  ".join(run.steps))
            await run.abandon(error)
            raise
        finally:
            logging.disable(logging.NOTSET)
    return run


async def _start(run: Run) -> None:
    await run.enter(run.new_cluster())
    for _ in range(3):
        await create_stream(run)


async def _operate(operation: Operation, run: Run) -> None:
    if not operation.is_retried or run.random.random() >= FAILOVER_SHARE:
        return await operation.act(run)
    leader, delay_s = await run.leader(), run.random.uniform(0, 0.03)
    run.note(f"kill {leader} meanwhile")
    run.counts["failovers in flight"] += 1
    await run.read_metrics(leader)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(operation.act(run))
        await asyncio.sleep(delay_s)
        run.kill(leader)
    run.cluster.start(leader)
    await run.leader()
    return None
