"""A consumer does not take over a group whose workers have open jobs."""

from __future__ import annotations

from typing import Any

import pytest

from cute_logger.client import AsyncClient, LeaseLost


@pytest.mark.parametrize("partition", [None, "all"])
async def test_consumer_is_refused_until_the_group_is_reset(node: Any, partition: Any) -> None:
    async with AsyncClient([node.config.http_url]) as log:

        async def work() -> list[bytes | None]:
            done = []
            async with log.work("mails", group="mailers", until_empty=True) as jobs:
                async for job in jobs:
                    async with job:
                        done.append(job.record.value)
            return done

        async def consume() -> list[bytes | None]:
            options: Any = {"group": "mailers", "until_empty": True, "partition": partition}
            async with log.consume("mails", **options) as records:
                return [record.value async for record in records]

        await log.create_stream("mails")
        await log.produce("mails", "reminder", delay=86_400)
        await log.produce("mails", "welcome")
        assert await work() == [b"welcome"]
        with pytest.raises(LeaseLost, match="belongs to workers"):
            await consume()
        assert await work() == []
        await log.commit_offset("mailers", "mails", 1)
        assert await consume() == [b"welcome"]
