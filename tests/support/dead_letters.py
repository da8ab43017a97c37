"""Making dead letters, and reading their states."""

from __future__ import annotations

from cute_logger.client import AsyncClient, Record


async def fail_jobs(
    log: AsyncClient, *values: str, stream: str = "jobs", dead: str = "dead"
) -> None:
    """Add jobs, and reject each with the error `no VALUE`. Earlier jobs in the stream succeed."""
    if dead not in [each.name for each in await log.streams()]:
        await log.create_stream(dead)
    receipt = await log.produce(stream, [Record(each, key="k") for each in values], create=True)
    async with log.work(stream, group="g", attempts=5, dead_letters=dead, until_empty=True) as jobs:
        async for job in jobs:
            async with job:
                if job.record.offset >= receipt.first_offset:
                    job.reject(f"no {job.record.value.decode()}")


async def states(log: AsyncClient, stream: str = "dead") -> dict[int, str]:
    return {each.offset: each.state for each in await log.dead_letters(stream, state="all")}


def letter(value: str = "", key: str | None = None) -> Record:
    """Return a dead letter of the stream `jobs`, as an import would append it."""
    return Record(value, key, {"cute-stream": "jobs", "cute-group": "g", "cute-error": value})
