"""The scenario: each seed draws some writers and readers of one stream, and checks them all."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from aiokafka.errors import KafkaError

# A scenario is loaded as a file, where relative imports do not work.
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import CuteError, LeaseLost, OutcomeUnknown
from cute_logger.client.sync_client import Client
from cute_logger.testing.sim.programs import call
from cute_logger.testing.sim.scenario import Sim
from cute_logger.testing.sim.workload import http_clients, kafka_clients, python_clients
from cute_logger.testing.sim.workload.ledger import EVENTS, Ledger, Reader

WRITERS: Final = {
    "appender": python_clients.append,
    "producer": python_clients.send,
    "http": http_clients.post,
    "kafka": kafka_clients.produce,
    "kafka-tx": kafka_clients.transact,
}
READERS: Final[dict[str, tuple[type[Reader], int]]] = {
    "tail": (python_clients.Subscriber, 1),
    "consumer": (python_clients.Consumers, 2),
    "copier": (python_clients.Copiers, 2),
    "worker": (python_clients.Workers, 2),
    "browser": (http_clients.Browser, 1),
    "member": (kafka_clients.KafkaGroup, 2),
}
"""Each kind of reader, and its number of copies."""
KINDS: Final = 2
"""Kinds of writers, and of readers, in one seed."""


def drawn(names: Iterable[str]) -> list[str]:
    return random.sample(list(names), KINDS)


def simulate(sim: Sim) -> None:
    ledger, has_streams = Ledger(sim), threading.Event()
    sim.run("admin", _create_streams, ledger, has_streams, crashes=False)
    for name in drawn(WRITERS):
        sim.run(name, _strictly, ledger, has_streams, partial(WRITERS[name], ledger))
    writers, readers = sim._programs[1:], []
    # Last-Event-ID does not say which cluster it is from.
    for name in drawn(each for each in READERS if each != "browser" or not ledger.may_be_replaced):
        kind, copies = READERS[name]
        readers.append(reader := kind(ledger, name))
        sim.run(name, _strictly, ledger, has_streams, reader.run, copies=copies)

    async def all_that_was_told_is_true(log: AsyncClient) -> None:
        stuck = [writer.name for writer in writers if not writer.is_done]
        assert not stuck, f"{stuck[0]} does not come to an end"
        values = await ledger.check(log)
        for reader in readers:
            await reader.check(log, values)

    sim.eventually(all_that_was_told_is_true)


def _create_streams(ledger: Ledger, has_streams: threading.Event) -> None:
    """Create the streams, and again in the cluster that replaces the first."""
    while True:
        was_replaced = ledger.is_replaced
        with Client(ledger.urls) as log:
            for stream in (EVENTS, python_clients.COPIES, python_clients.DEAD_LETTERS):
                log.create_stream(stream)
        has_streams.set()
        if was_replaced or not ledger.may_be_replaced:
            return
        while not ledger.is_replaced:
            time.sleep(0.1)


def _strictly(ledger: Ledger, has_streams: threading.Event, client: Callable[[], object]) -> None:
    """Run a client; an error that no fault explains fails the seed."""
    has_streams.wait()
    try:
        call(client)
    except (AssertionError, KafkaError, LeaseLost, OutcomeUnknown):
        raise
    except Exception as error:
        if isinstance(error, CuteError) and (error.retryable or ledger.is_replaced):
            raise
        raise AssertionError(repr(error)) from error
