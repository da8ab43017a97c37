"""The partitions in which a key has a value. No hash finds them all: producers use several, and
added partitions change the result of each.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from ...client.internal import require_latest_state
from ...common.partitions import public_name, topic_of
from .calls import advisory, map_concurrently
from .selection import partition_names

if TYPE_CHECKING:
    from ...client import AsyncClient, StreamInfo


async def partitions_with_value(client: AsyncClient, topic: str, key: bytes) -> list[str]:
    """Return the partitions in which the key's newest record is not a tombstone."""
    await require_latest_state(client)
    names = await partition_names(client, topic)
    has_values = await map_concurrently(lambda name: _has_value(client, name, key), names)
    return [name for name, has_value in zip(names, has_values, strict=True) if has_value]


async def _has_value(client: AsyncClient, partition: str, key: bytes) -> bool:
    # `get` would have one timeout for the whole scan; here each page has its own.
    records = client.read_iter(
        public_name(partition),
        key=key,
        order="desc",
        page_records=1,
        consistency="linearizable",
    )
    async with aclosing(records):
        newest = await anext(records, None)
    return newest is not None and newest.value is not None


def compaction_caveat(topic: StreamInfo) -> str | None:
    if "compact" in str(topic.config.get("cleanup.policy")):
        return None
    return f"{topic.name} is not compacted, so the key's earlier records stay readable"


async def tombstone_caveats(
    client: AsyncClient, partition: str, key: bytes, advice: str
) -> list[str]:
    """Describe the values that a tombstone in `partition` leaves, within the time of `advisory`.

    The list ends with `advice` if other partitions may have a value.
    """
    topic = topic_of(partition)
    caveats: list[str] = []
    with_value: list[str] = []

    async def check(name: str) -> None:
        if name != public_name(partition) and await _has_value(client, name, key):
            with_value.append(name)

    async def check_all() -> bool:
        info = await client.stream(topic)
        if caveat := compaction_caveat(info):
            caveats.append(caveat)
        await map_concurrently(check, info.partitions)
        return True

    is_complete = await advisory(check_all())
    if with_value:
        caveats.append(f"the key still has a value in {', '.join(sorted(with_value))}")
    if not is_complete:
        caveats.append(f"could not check whether the key has values in other partitions of {topic}")
    if with_value or not is_complete:
        caveats.append(advice)
    return caveats
