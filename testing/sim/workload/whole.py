"""The `whole` scenario: each seed runs random writers and readers on one stream and checks them."""

from __future__ import annotations

import os
import random
import threading
import time
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from aiokafka.errors import KafkaError

# A scenario is loaded as a file, where relative imports do not work.
from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import CuteError, LeaseLost, OutcomeUnknown, UnknownStream
from cute_logger.client.sync_client import Client
from cute_logger.testing.sim.plan import USUAL_FAULTS, WHOLE_FAULTS
from cute_logger.testing.sim.programs import call
from cute_logger.testing.sim.scenario import Sim
from cute_logger.testing.sim.workload import http_clients, kafka_clients, python_clients
from cute_logger.testing.sim.workload.consumer_protocol import ConsumerProtocolGroup
from cute_logger.testing.sim.workload.epoch_reader import EpochReader, RackReader
from cute_logger.testing.sim.workload.ledger import EVENTS, Ledger, Reader
from cute_logger.testing.sim.workload.progress import TICKS, Progress
from cute_logger.testing.sim.workload.rebuilder import rebuild

WRITERS: Final = {
    "appender": python_clients.append,
    "producer": python_clients.send,
    "guest": python_clients.check_tokens,
    "http": http_clients.post,
    "kafka": kafka_clients.produce,
    "kafka-tx": kafka_clients.transact,
    "rebuilder": rebuild,
}
READERS: Final[dict[str, type[Reader]]] = {
    "tail": python_clients.Subscriber,
    "consumer": python_clients.Consumers,
    "copier": python_clients.Copiers,
    "worker": python_clients.Workers,
    "browser": http_clients.Browser,
    "member": kafka_clients.KafkaGroup,
    "kafka-copy": kafka_clients.KafkaCopiers,
    "epochs": EpochReader,
    "assignee": ConsumerProtocolGroup,
    "racks": RackReader,
}
KINDS: Final = 2
"""Number of kinds of writer, and of reader, that one seed runs."""
STREAMS: Final = (EVENTS, python_clients.COPIES, python_clients.DEAD_LETTERS, kafka_clients.COPIES)
LASTING_SHARE: Final = 0.5
"""Share of seeds that include `LASTING_FAULTS` by default; those faults weaken some checks."""
REFILL: Final = 25
"""Records appended to a replacement cluster at once, so that readers' old offsets exist there."""
CHECK_S: Final = 0.05
EPOCH_ZERO_S: Final = 1_735_689_600
"""Unix time of 2025-01-01; a new stream's leader epoch is the seconds since then.

The check does not use `FirstEpochs`: a bug there would hide itself.
"""
EXPLAINED: Final = (
    *(AssertionError, KafkaError, LeaseLost, OutcomeUnknown),
    UnknownStream,  # a local read at a node that was cut off before the stream was created
)
"""Errors re-raised unchanged: AssertionError fails the seed, the others restart the client."""


def random_subset(names: Iterable[str]) -> list[str]:
    return random.sample(list(names), KINDS)


def simulate(sim: Sim) -> None:
    if sim.faults == WHOLE_FAULTS and random.random() > LASTING_SHARE:
        sim.faults = USUAL_FAULTS
    names = random_subset(WRITERS)
    ledger = Ledger(sim, sim.require_tokens() if "guest" in names else None)
    replaced = threading.Event()
    checks_progress = "degrade-node" in sim.faults and not ledger.may_be_replaced
    streams = (*STREAMS, TICKS) if checks_progress else STREAMS
    sim.run("admin", _set_up, ledger, replaced, streams, crashes=False)
    for name in names:
        sim.run(name, _run_or_fail, ledger, replaced, partial(WRITERS[name], ledger))
    writers, readers = sim._programs[1:], []
    # Last-Event-ID does not say which cluster it is from.
    for name in random_subset(
        each for each in READERS if each != "browser" or not ledger.may_be_replaced
    ):
        readers.append(reader := READERS[name](ledger, name))
        sim.run(name, _run_or_fail, ledger, replaced, reader.run, reader, copies=reader.copies)
    if ledger.may_be_replaced:
        sim.run("watch", _watch_for_replacement, sim, ledger, replaced, crashes=False)
    if checks_progress:
        progress = Progress(ledger, has_other_faults=len(sim.faults) > 1)
        for name, client in progress.clients.items():
            sim.run(name, _run_or_fail, ledger, replaced, client, crashes=False)
        sim.run("progress", progress.check, crashes=False)
        sim.eventually(progress.has_passed)

    async def check_acknowledged_writes(log: AsyncClient) -> None:
        stuck = [writer.name for writer in writers if not writer.is_done]
        assert not stuck, f"{stuck[0]} does not come to an end"
        values = await ledger.check(log)
        for reader in readers:
            await reader.check(log, values)

    sim.eventually(check_acknowledged_writes)


def _set_up(ledger: Ledger, replaced: threading.Event, streams: tuple[str, ...]) -> None:
    """Create the streams and the token, and again in the cluster that replaces the first."""
    while True:
        was_replaced = replaced.is_set()
        with Client(ledger.urls, token=ledger.root_token) as log:
            for stream in streams:
                log.create_stream(stream)
            if was_replaced:
                log.produce(EVENTS, [ledger.new_value() for _ in range(REFILL)])
            if ledger.root_token is not None:
                ledger.token = log.create_token(
                    uuid.uuid4().hex, "write", streams=streams, groups=["*"]
                )
        if was_replaced == replaced.is_set():
            ledger.is_set_up.set()
        if was_replaced or not ledger.may_be_replaced:
            return
        replaced.wait()


def _watch_for_replacement(sim: Sim, ledger: Ledger, replaced: threading.Event) -> None:
    """Set `replaced` once the cluster is replaced, before the new one serves requests."""
    while not ledger.is_replaced:
        replicas = [node.replica for node in sim._cluster.nodes if node.replica is not None]
        epochs = [
            stream.epochs.of(replica.status.term)
            for replica in replicas
            if (stream := replica._engine.machine.streams.get(EVENTS)) is not None
        ]
        if epochs:
            ledger.are_epochs_ahead = max(epochs) >= int(time.time() - EPOCH_ZERO_S)
        time.sleep(CHECK_S)
    ledger.is_set_up.clear()
    replaced.set()


def _run_or_fail(
    ledger: Ledger,
    replaced: threading.Event,
    client: Callable[[], object],
    reader: Reader | None = None,
) -> None:
    """Run a client; an error that no fault explains fails the seed."""

    def restart_if_needed() -> None:
        replaced.wait()
        if ledger.token is not None or (reader is not None and not reader.outlives_cluster):
            os._exit(1)

    while not ledger.is_set_up.is_set():  # it may be cleared while this process hangs
        ledger.is_set_up.wait()
    if ledger.may_be_replaced and not replaced.is_set():
        threading.Thread(target=restart_if_needed, daemon=True).start()
    try:
        call(client)
    except EXPLAINED:
        raise
    except Exception as error:
        if isinstance(error, CuteError) and (error.retryable or ledger.is_replaced):
            raise
        raise AssertionError(repr(error)) from error
