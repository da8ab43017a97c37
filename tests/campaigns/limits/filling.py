"""Filling a cluster to a fraction of one limit, through its public interfaces.

Each function finds the stream `STREAM` with one record, and the position of `GROUP` in it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from math import ceil
from typing import NamedTuple

from cute_logger.node.http.body_counts import PARTS_MAX
from cute_logger.node.http.handlers.groups import TTL_MS_MAX
from cute_logger.node.http.handlers.jobs import TAKE_MAX
from cute_logger.replication.model.limits import LIMITS

from .calls import Append, NodeCalls, packed

STREAM = "orders-0"
GROUP = "group-0"
KEYS_PER_ROUND = 10_000


class Filled(NamedTuple):
    description: str
    is_complete: Callable[[NodeCalls], Awaitable[bool]]
    """Returns whether a leader has this state."""


async def fill_streams(leader: NodeCalls, fraction: float) -> Filled:
    """Create streams that each have a record, and so files, an idempotency key and a position."""
    total = _share("streams", fraction)
    names = await _create_streams(leader, total)
    batch = packed()
    await leader.append(Append(name, batch, "first") for name in names)
    await _commit(leader, [(GROUP, name) for name in names])
    return Filled(f"{total:,} streams", partial(_uses, "streams", total))


async def fill_positions(leader: NodeCalls, fraction: float) -> Filled:
    """Reach the limits of one stream and of all."""
    groups = _share("positions", fraction)
    names = await _create_streams(
        leader, LIMITS["positions_in_all"].most // LIMITS["positions"].most
    )
    for name in names:
        await _commit(leader, [(f"group-{number}", name) for number in range(groups)])
    total = groups * len(names)
    return Filled(f"{total:,} positions", partial(_uses, "positions_in_all", total))


async def fill_jobs(leader: NodeCalls, fraction: float) -> Filled:
    """Let groups take the same records as jobs, each up to its own limit, and finish none."""
    total = _share("open_jobs_in_all", fraction)
    per_group = _share("open_jobs", fraction)
    await leader.append([Append(STREAM, packed(count=TAKE_MAX))] * ceil(per_group / TAKE_MAX))
    taken = 0
    while taken < total:
        group, in_group = divmod(taken, per_group)
        body = {"take": min(TAKE_MAX, per_group - in_group, total - taken), "ttl_ms": TTL_MS_MAX}
        response = await leader.write(
            "POST", f"/v1/groups/group-{group}/streams/{STREAM}/jobs", body
        )
        taken += len(response["jobs"])
    return Filled(f"{total:,} open jobs", partial(_uses, "open_jobs_in_all", total))


async def fill_producers(leader: NodeCalls, fraction: float) -> Filled:
    """Reach the limits on the names of evicted producers, on producers, and on their streams."""
    active = _share("producers", fraction)
    registered = active + _share("producer_names", fraction)
    streams_each = LIMITS["producer_streams_in_all"].most // LIMITS["producers"].most
    names = await _create_streams(leader, streams_each)
    requests = (("/v1/producers", {"name": f"producer-{n}"}) for n in range(registered))
    producers = sorted(
        await leader.write_all("POST", requests), key=lambda producer: producer["id"]
    )
    batches = [
        packed(producer_id=producer["id"], producer_epoch=producer["epoch"])
        for producer in producers[-active:]
    ]
    await leader.append(Append(name, batch) for batch in batches for name in names)
    return Filled(
        f"{active:,} producers in {streams_each} streams, {registered:,} names",
        partial(_are_duplicates, [Append(name, batches[-1]) for name in names]),
    )


async def fill_keys(leader: NodeCalls, fraction: float) -> Filled:
    """Add keys of 36 characters until the leader refuses, or `fraction` of its room is used."""
    empty_bytes = await leader.used("memory")
    room_bytes = (await leader.metrics())['cute_limit{limit="memory"}'] - empty_bytes
    per_stream = LIMITS["idempotency_keys"].most
    # A full cluster refuses new streams too. No key takes less than its own characters.
    names = await _create_streams(leader, ceil(fraction * room_bytes / 36 / per_stream))
    batch = packed()

    def keyed(number: int) -> Append:
        return Append(names[number // per_stream], batch, f"{number:036}")

    for first in count(0, KEYS_PER_ROUND):
        appends = map(keyed, range(first, first + KEYS_PER_ROUND))
        stored = await leader.append(appends, until_full=True)
        if stored < KEYS_PER_ROUND:
            break
        if fraction < 1 and await leader.used("memory") >= empty_bytes + fraction * room_bytes:
            break
    samples = [keyed(number) for number in range(0, max(first, 1), KEYS_PER_ROUND)]
    return Filled(f"{first + stored:,} idempotency keys", partial(_are_duplicates, samples))


def _share(limit: str, fraction: float) -> int:
    return max(1, round(LIMITS[limit].most * fraction))


async def _create_streams(leader: NodeCalls, total: int) -> list[str]:
    names = [f"orders-{number}" for number in range(total)]
    await leader.create(names[1:])
    return names


async def _commit(leader: NodeCalls, positions: list[tuple[str, str]]) -> None:
    """Give each group a position in its stream, by transactions of many commits."""
    commits = [{"group": group, "stream": stream, "offset": 0} for group, stream in positions]
    parts = (commits[first : first + PARTS_MAX] for first in range(0, len(commits), PARTS_MAX))
    await leader.write_all("POST", (("/v1/tx", {"commits": part}) for part in parts))


async def _uses(limit: str, expected: int, leader: NodeCalls) -> bool:
    return await leader.used(limit) >= expected


async def _are_duplicates(appends: list[Append], leader: NodeCalls) -> bool:
    return await leader.append(appends) == 0


FILLS = {
    "streams": fill_streams,
    "positions": fill_positions,
    "jobs": fill_jobs,
    "producers": fill_producers,
    "keys": fill_keys,
}
