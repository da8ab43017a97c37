"""Clients send requests to a partitioned node that does not know their stream or token yet."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaConnectionError

from cute_logger import AsyncClient
from cute_logger.testing.sim.system.kernel import kernel

if TYPE_CHECKING:
    from cute_logger.testing.sim import Sim


def simulate(sim: Sim) -> None:
    root, done = sim.require_tokens(), []

    async def work(url: str) -> None:
        async with AsyncClient(url, token=root) as log, log.work("new", group="g") as jobs:
            done.append(await anext(aiter(jobs)))

    async def append(url: str, token: str) -> None:
        async with AsyncClient(url, token=token) as log:
            done.append(await log.produce("new", "with a new token"))

    async def log_in(url: str, token: str) -> None:
        producer = AIOKafkaProducer(
            bootstrap_servers=url.removeprefix("http://"),
            security_protocol="SASL_PLAINTEXT",
            sasl_plain_username="new",
            sasl_plain_password=token,
        )
        try:
            await producer.start()
        except KafkaConnectionError as error:  # the history says whether the password was denied
            done.append(error)

    async def main() -> None:
        leader = sim._cluster.leader()
        assert leader is not None
        assert leader.replica is not None
        leader.replica._config.timing.check_quorum_s = 3.0  # it leads on beside its successor
        followers = [node for node in sim._cluster.nodes if node is not leader]
        alone = followers[0] if sim.seed else leader
        others = [node for node in sim._cluster.nodes if node is not alone]
        for node in others:
            alone.machine.cut(node.machine, kernel.scheduler.now + 4)
        async with AsyncClient([node.url for node in others], token=root) as log:
            await log.create_stream("new")
            await log.produce("new", "a job")
            token = await log.create_token("new", "write")
        calls = work(alone.url), append(alone.url, token), log_in(alone.url, token)
        errors = [each for each in await asyncio.gather(*calls, return_exceptions=True) if each]
        assert not errors, errors

    sim.run("app", main)
    sim.eventually(lambda: len(done) == 3)
