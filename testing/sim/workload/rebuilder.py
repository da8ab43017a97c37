"""A program that reuses the names of a stream, a group and an index, while requests arrive late."""

from __future__ import annotations

import random
import uuid
from contextlib import suppress
from typing import Final

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import UnknownGroup, UnknownIndex, UnknownStream

from ...late_proxy import Fate, LateProxy
from .ledger import Ledger

FATES: Final[tuple[Fate, ...]] = ("hold", "lose response", "pass")
FATE_WEIGHTS: Final = (1, 1, 8)
COPIES_PER_ROUND: Final = 4
RECORDS: Final = 8
SETTING: Final = "dedupe.max.entries"


async def rebuild(ledger: Ledger) -> None:
    """Rebuild a stream again and again, and check that only the newest calls have any effect.

    An unknown outcome ends the process. The next one takes another name, because that call may
    still take effect.
    """
    name = f"rebuilt-{uuid.uuid4().hex}"
    async with (
        LateProxy(ledger.urls, random.Random(random.random()), timeout_s=2) as proxy,
        AsyncClient(proxy.url, token=ledger.root_token) as log,
    ):
        proxy.choose_fate = lambda: random.choices(FATES, FATE_WEIGHTS)[0]
        async for _ in ledger.append_slots():
            try:
                await _run_round(log, proxy, name)
            except (AssertionError, UnknownStream, UnknownGroup, UnknownIndex) as error:
                if ledger.is_replaced:
                    return
                raise AssertionError(f"a call took effect after it returned: {error}") from error


async def _run_round(log: AsyncClient, proxy: LateProxy, name: str) -> None:
    number = random.randrange(1, RECORDS)
    stream = await log.create_stream(name)
    await log.produce(name, [b"row"] * RECORDS, if_offset=0, stream_id=stream.id)
    await log.alter_stream(name, {SETTING: 1000 + number})
    await log.trim(name, number)
    await log.create_index(name, "by", f"header:h{number}")
    await log.commit_offset(name, name, number)

    for request in random.sample(proxy.copies, COPIES_PER_ROUND):
        with suppress(OSError, EOFError):
            await proxy.deliver(request)

    page = await log.read_page(name, offset=-1, consistency="linearizable")
    info = await log.stream(name, after=page.index)
    index = await log.index(name, "by")
    committed = await log.committed_offset(name, name)
    got = (info.id, info.log_start_offset, info.config[SETTING], index.on, committed)
    expected = (stream.id, number, 1000 + number, f"header:h{number}", number)
    assert got == expected, f"expected {expected}, got {got}"

    await log.drop_index(name, "by")
    await log.delete_group(name)
    await log.delete_stream(name)
