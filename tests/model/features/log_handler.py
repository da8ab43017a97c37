"""Python's `LogHandler`, flushed, closed and used again."""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from cute_logger import LogHandler

from ..contents import EPOCH_MS, SPAN_MS
from ..model import Content, each_to
from ..run import DEADLINE_S, Run, operation
from .log_bodies import TEXTS


@operation(is_retried=True)
async def log_through_handler(run: Run) -> None:
    partition = await run.partition(lambda each: not each.compacts)
    choose = run.random.choice
    waits, creates = choose([False, True]), choose([False, True])
    run.note(f"wait={waits} create={creates}")
    handler = LogHandler(run.cluster.urls, partition.name, create=creates, wait=waits)
    headers = (("level", "ERROR"), ("logger", "cart"))
    calls, contents = [], []
    for _ in range(3):
        for _ in range(choose([1, 3, 25])):
            text, seconds = choose(TEXTS), (EPOCH_MS + run.random.randrange(SPAN_MS)) // 1000
            fields = {"name": "cart", "levelname": "ERROR", "msg": text, "created": seconds}
            calls.append(partial(handler.handle, logging.makeLogRecord(fields)))
            contents.append(Content(None, text.encode(), headers, seconds * 1000))
        calls += choose([[handler.flush], [handler.close], []])

    def play() -> None:
        for call in [*calls, handler.close]:
            if call == handler.close:  # it drops what a failover delays for more than 10 s
                handler._newest.wait(DEADLINE_S)
            call()

    await asyncio.to_thread(play)
    run.model.write(each_to(partition, contents))
