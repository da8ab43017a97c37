"""Idempotency keys on a topic give the results of a plain stream that has the same commits.

Appends with a few idempotency keys and random record keys race each other, while the topic grows or
its leader fails. The plain stream then gets them one by one, the stored ones first.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

import pytest

from cute_logger.client import AsyncClient, IdempotencyConflict
from support.extent import extent
from support.seeds import seeds

from .twins import KEYS, Twins

ROUNDS = 4
KEYS_PER_ROUND = 4
APPENDS_PER_ROUND = 24


class Sent(NamedTuple):
    idempotency_key: str
    key: str


async def send(log: AsyncClient, stream: str, sent: Sent) -> bool:
    """Return whether the append has got a receipt, and not a conflict."""
    once, key = sent
    try:
        await log.produce(stream, once, key=key, idempotency_key=once)
    except IdempotencyConflict:
        return False
    return True


async def stored(log: AsyncClient, stream: str) -> list[Sent]:
    return [Sent(each.value.decode(), each.key.decode()) for each in await log.read(stream)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(extent(1, 20)))
async def test_idempotency_keys_count_as_on_a_plain_stream(cluster, tmp_path, seed: int) -> None:
    urls = [node.config.http_url for node in cluster]
    async with AsyncClient(urls) as log, AsyncClient(urls[::-1]) as other:
        twins = Twins(log, cluster, tmp_path, seed)
        rng = twins.rng
        await twins.create()

        async def send_soon(sent: Sent) -> bool:
            client, pause_s = rng.choice([log, other]), rng.choice([0, 0, 0.002, 0.02])
            await asyncio.sleep(pause_s)
            return await send(client, "topic", sent)

        async def change_soon(number: int) -> None:
            await asyncio.sleep(rng.choice([0.001, 0.003, 0.01]))
            await (twins.grow() if number % 2 else twins.fail_over())

        for number in range(1, ROUNDS + 1):
            # Keys of earlier rounds return as retries.
            appends = [
                Sent(f"once-{rng.randrange(number * KEYS_PER_ROUND)}", rng.choice(KEYS[:4]))
                for _ in range(APPENDS_PER_ROUND)
            ]
            *outcomes, _ = await asyncio.gather(*map(send_soon, appends), change_soon(number))
            commits = await stored(log, "topic")
            for sent in commits:
                await send(log, "plain", sent)
            assert outcomes == [await send(log, "plain", sent) for sent in appends]
            assert commits == await stored(log, "plain")
