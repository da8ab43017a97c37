"""A condition covers its whole topic, from its place in the order of the commits."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
from itertools import count

import pytest

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    Gap,
    InvalidRequest,
    NoMatch,
    OffsetTrimmed,
    PartitionRequired,
    Record,
    TxAppend,
    Unchanged,
)
from cute_logger.common.partitioners import partition_of
from cute_logger.replication.model.types import Append
from cute_logger.replication.streams.search.searches import Searches
from cute_logger.storage.batches import record as stored
from support.waiting import until

from .compacting import COMPACTED, compact
from .helpers import KEYS, RECORDS, held_queue, keyed, queued

MOVING = next(
    key
    for key in (f"key-{each}" for each in count())
    if [partition_of(key.encode(), partitions) for partitions in (2, 3)] == [1, 2]
)
"""A key that is in the second of two partitions, and in the third of three."""
FOREIGN = Record(b"v", b"k", timestamp=1, offset=0, stream="other@1")


async def holds(log: AsyncClient, name: str, condition, key: str = MOVING) -> bool:
    try:
        await log.produce(name, "mine", key=key, only_if=condition)
    except ConditionFailed:
        return False
    return True


async def holds_in_transaction(log: AsyncClient, name: str, condition) -> bool:
    records = [Record("mine", MOVING), Record("more", KEYS[0])]
    try:
        await log.transact([TxAppend(name, records, only_if=condition)])
    except ConditionFailed:
        return False
    return True


async def by_offset(log: AsyncClient):
    record = await log.get("orders", MOVING)
    return record.stream, Unchanged(MOVING, record.offset)


async def by_record(log: AsyncClient):
    return "orders", Unchanged(await log.get("orders", MOVING))


async def by_record_of_a_partition(log: AsyncClient):
    return "orders", Unchanged(await log.get("orders@1", MOVING))


async def by_offset_with_its_partition(log: AsyncClient):
    page = await log.read_page("orders@1", -1)
    return "orders", Unchanged(MOVING, page.next_offset - 1, page.stream_id, stream="orders@1")


async def by_value(log: AsyncClient):
    record = await log.get("orders", MOVING)
    return record.stream, NoMatch("by-key", MOVING, record.offset)


async def by_query(log: AsyncClient):
    return "orders", (await log.query("orders", {"by-key": MOVING})).condition


async def by_query_of_a_partition(log: AsyncClient):
    return "orders@1", (await log.query("orders@1", {"by-key": MOVING})).condition


FORMS = [
    by_offset,
    by_record,
    by_record_of_a_partition,
    by_offset_with_its_partition,
    by_value,
    by_query,
    by_query_of_a_partition,
]


@pytest.mark.parametrize("form", FORMS)
async def test_only_later_records_of_other_partitions_conflict(log: AsyncClient, form) -> None:
    for attempt in holds, holds_in_transaction:
        for has_competitor in True, False:
            await log.create_stream("orders", partitions=2)
            await log.create_index("orders", "by-key", "key")
            await log.produce("orders@0", "earlier", key=MOVING)
            await log.produce("orders", "read", key=MOVING)
            name, condition = await form(log)
            await log.alter_stream("orders", partitions=3)
            await log.produce("orders@0", "unrelated", key=KEYS[0])
            if has_competitor:
                await log.produce("orders@2", "theirs", key=MOVING)
            assert await attempt(log, name, condition) is not has_competitor
            assert not await attempt(log, name, condition)
            await log.delete_stream("orders")


async def test_order_within_one_entry_decides(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.transact([TxAppend(f"orders@{n}", Record(str(n), MOVING)) for n in (2, 0, 1)])
    first, second, third = await log.read("orders")
    assert not await holds(log, "orders", Unchanged(first))
    assert not await holds(log, "orders", Unchanged(second))
    assert await holds(log, "orders", Unchanged(third))


async def test_place_is_found_in_files(node, log: AsyncClient) -> None:
    await log.create_stream("orders", {"segment.bytes": 16_384}, partitions=2)
    for number in range(40):
        await log.produce(f"orders@{number % 2}", bytes(2000), key=MOVING if number < 20 else "k")
    *_, older, newest = await log.read("orders", key=MOVING)
    await node.restart()
    assert not await holds(log, "orders", Unchanged(older))
    assert await holds(log, "orders", Unchanged(newest))


async def test_conditions_of_a_plain_stream_outlast_its_growth(log: AsyncClient) -> None:
    await log.create_stream("orders")
    await log.create_index("orders", "by-key", "key")
    await log.produce("orders", "read", key=MOVING)
    record, seen = await log.get("orders", MOVING), await log.query("orders", {"by-key": MOVING})
    await log.alter_stream("orders", partitions=3)
    await log.produce("orders", "unrelated", key=KEYS[1])
    assert await holds(log, "orders", [Unchanged(record), seen.condition], KEYS[1])
    later = await log.produce("orders", "unrelated", key=KEYS[0])
    with pytest.raises(PartitionRequired, match=r"Unchanged\(record\)"):  # it may be anyone's
        await holds(log, "orders", Unchanged(MOVING, later.last_offset, later.stream_id))
    await log.produce("orders", "theirs", key=MOVING)
    assert not await holds(log, "orders", Unchanged(record))
    assert not await holds(log, "orders", seen.condition)


async def test_offset_of_another_partition_is_not_taken_for_one_from_before_growth(log) -> None:
    await log.create_stream("orders")
    await log.create_index("orders", "by-key", "key")
    await log.produce("orders", ["earlier"] * 3)
    await log.alter_stream("orders", partitions=3)
    await log.produce("orders", "read", key=MOVING)
    page = await log.search_page("orders", "by-key", eq=MOVING)
    with pytest.raises(PartitionRequired):  # a loop would retry ConditionFailed for ever
        await holds(log, "orders", Unchanged(MOVING, page.records[-1].offset, page.stream_id))


async def test_limited_query_guards_only_what_it_has_returned(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.create_index("orders", "by-key", "key")
    for number in 2, 1:
        await log.produce(f"orders@{number}", "v", key=MOVING)
    oldest = await log.query("orders", {"by-key": MOVING}, limit=1)
    newest = await log.query("orders", {"by-key": MOVING}, limit=1, order="desc")
    assert not await holds(log, "orders", oldest.condition)
    assert await holds(log, "orders", newest.condition)


@pytest.mark.parametrize("partitions", [1, 3])
async def test_record_of_a_recreated_stream_fails(log: AsyncClient, partitions: int) -> None:
    await log.create_stream("orders", partitions=partitions)
    await log.create_index("orders", "by-key", "key")
    await log.produce("orders", "read", key=MOVING)
    record, seen = await log.get("orders", MOVING), await log.query("orders", {"by-key": MOVING})
    for value, timestamp in ("other", record.timestamp), ("read", record.timestamp + 1):
        await log.delete_stream("orders")
        await log.create_stream("orders", partitions=partitions)
        await log.create_index("orders", "by-key", "key")
        await log.produce("orders", value, key=MOVING, timestamp=timestamp)
        assert not await holds(log, "orders", Unchanged(record))
        assert not await holds(log, "orders", dataclasses.replace(seen.condition))


async def test_record_that_compaction_has_removed_fails(log: AsyncClient) -> None:
    config = {"cleanup.policy": "compact", "max.compaction.lag.ms": 100, "delete.retention.ms": 0}
    await log.create_stream("orders", config, partitions=3)
    await log.produce("orders", "read", key=MOVING)
    record = await log.get("orders", MOVING)
    assert await holds(log, "orders", Unchanged(record), KEYS[0])
    await log.produce("orders", None, key=MOVING)

    async def is_compacted() -> bool:
        return record not in await log.read("orders@2") and len(await log.read("orders@2")) < 2

    await until(is_compacted)
    assert not await holds(log, "orders", Unchanged(record))


async def test_expired_tombstone_in_another_partition_fails(node, log: AsyncClient) -> None:
    await log.create_stream("orders", COMPACTED, partitions=3)
    await log.produce("orders", "read", key=MOVING)
    before = await log.produce("orders", "unrelated", key=KEYS[0])
    await log.produce("orders", None, key=MOVING)
    after = await log.produce("orders", "unrelated", key=KEYS[1])
    await compact(node, log, "orders")
    assert await log.read("orders", key=MOVING) == []
    for key, place, expected in [
        (MOVING, before, False),
        (KEYS[0], before, True),
        (MOVING, after, True),
    ]:
        condition = Unchanged(key, place.last_offset, stream=place.stream)
        assert await holds(log, "orders", condition, key) is expected


@pytest.mark.parametrize("name", ["orders", "orders@1"])
@pytest.mark.parametrize("grows", [False, True])
async def test_append_in_flight_to_another_partition_conflicts(node, log, name, grows) -> None:
    await log.create_stream("orders", partitions=2 if grows else 3)
    await log.produce("orders", "sets the partitioner", key=KEYS[0])
    await log.produce("orders@1", "read", key=MOVING)
    writes = node.replica.writes
    theirs = Append("orders@2", stored.encode_records([stored.Record(b"v", MOVING.encode())]), 1, 1)
    offset = (await log.get("orders", MOVING)).offset
    unchanged = {"key": MOVING, "since": offset, "stream": "orders@1"}
    body, path = keyed(MOVING) | {"if": {"unchanged": unchanged}}, RECORDS.replace("orders", name)
    with held_queue(node):
        requests = [
            await queued(node, writes.add_partitions("orders", 3, timeout_s=60)),
            await queued(node, writes.append(theirs, timeout_s=60)),
            await queued(node, node.refused("POST", path, "condition_failed", json=body)),
        ]
    *_, problem = await asyncio.gather(*requests)
    assert (problem["actual"], problem["stream"]) == (0, "orders@2")
    assert ("partitioner=none" in problem["detail"]) == (name != "orders")


async def test_one_of_the_writers_at_all_nodes_wins(cluster) -> None:
    leader, *followers = (AsyncClient([node.config.http_url]) for node in cluster)
    async with leader as log, followers[0], followers[1]:
        await log.create_stream("orders", partitions=2)
        await log.produce("orders", "read", key=MOVING)
        record = await log.get("orders", MOVING)
        await log.alter_stream("orders", partitions=3)
        attempts = [
            holds(client, name, Unchanged(record))
            for client in (log, *followers)
            for name in ("orders", "orders@0", "orders@1")
        ]
        assert sum(await asyncio.gather(*attempts)) == 1


async def test_without_a_partitioner_each_partition_has_its_own_keys(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.produce("orders@1", "read", key=MOVING)
    await log.produce("orders@2", "theirs", key=MOVING)
    with pytest.raises(ConditionFailed, match="stream alter orders --config partitioner=none"):
        await log.produce("orders@0", "mine", key=MOVING, only_if=Unchanged(MOVING, -1))
    await log.alter_stream("orders", {"partitioner": "none"})
    assert await holds(log, "orders@0", Unchanged(MOVING, -1))
    assert await holds(log, "orders@1", Unchanged(await log.get("orders@1", MOVING)))
    assert not await holds(log, "orders@1", Unchanged(MOVING, 0))
    with pytest.raises(ConditionFailed):
        await log.produce("orders", "no key", only_if=Unchanged(MOVING, -1))


async def test_without_a_partitioner_a_record_of_another_partition_is_refused(log) -> None:
    await log.create_stream("orders", {"partitioner": "none"}, partitions=3)
    await log.produce("orders@1", "read", key=MOVING)
    records = [await log.get(name, MOVING) for name in ("orders", "orders@1")]
    await log.produce("orders@1", "theirs", key=MOVING)
    for record in records:
        with pytest.raises(InvalidRequest, match="expected orders@0, got orders@1"):
            await holds(log, "orders@0", Unchanged(record))


# ---- trims


async def test_trim_counts_only_where_the_key_can_be(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.create_index("orders", "by-key", "key")
    await log.produce("orders@1", "misplaced", key=MOVING)
    record, seen = await log.get("orders", MOVING), await log.query("orders", {"by-key": MOVING})
    await log.produce("orders", "unrelated", key=KEYS[0])
    await log.trim("orders@0", 1)
    assert await holds(log, "orders", [Unchanged(record), Unchanged(KEYS[2], -1)], KEYS[2])
    for condition in seen.condition, Unchanged(KEYS[0], -1):
        with pytest.raises(OffsetTrimmed, match="orders@0"):
            await holds(log, "orders", condition)
    with pytest.raises(Gap, match="orders@0"):
        await holds(log, "orders", (await log.query("orders", {"by-key": MOVING})).condition)
    await log.produce("orders", "theirs", key=MOVING)
    await log.trim("orders@2", 2)
    with pytest.raises(OffsetTrimmed, match="orders@2"):
        await holds(log, "orders", Unchanged(record))


async def test_trim_before_the_place_does_not_count(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.produce("orders", "earlier", key=MOVING)
    await log.produce("orders@1", "read", key=MOVING)
    await log.trim("orders@2", 1)
    assert await holds(log, "orders", Unchanged(await log.get("orders", MOVING)), KEYS[0])
    await log.trim("orders@1", 1)
    assert await holds(log, "orders@1", Unchanged(MOVING, 0))


async def test_trim_of_a_former_partition_counts_until_the_growth(log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=2)
    await log.produce("orders", "taken", key=MOVING)
    await log.alter_stream("orders", partitions=3)
    await log.trim("orders@1", 1)
    with pytest.raises(OffsetTrimmed, match="orders@1"):
        await holds(log, "orders", Unchanged(MOVING, -1))
    await log.produce("orders@2", "read", key=MOVING)
    await log.produce("orders@1", "unrelated", key=KEYS[1])
    await log.trim("orders@1", 2)
    assert await holds(log, "orders", Unchanged(await log.get("orders", MOVING)))


# ---- costs and bad input


async def test_partitions_without_later_records_are_not_searched(log, monkeypatch) -> None:
    await log.create_stream("orders", partitions=8)
    await log.transact([TxAppend(f"orders@{number}", "earlier") for number in range(8)])
    receipt = await log.produce("orders", "read", key=MOVING)
    searched, skip = set(), Searches.skip_on_loop

    def noted(self, stream, *args):
        searched.add(stream.name)
        return skip(self, stream, *args)

    monkeypatch.setattr(Searches, "skip_on_loop", noted)
    assert await holds(log, "orders", Unchanged(MOVING, receipt.last_offset, stream=receipt.stream))
    assert searched == {receipt.stream.removesuffix("@0")}


async def test_bad_places_are_refused(node, log: AsyncClient) -> None:
    await log.create_stream("orders", partitions=3)
    await log.create_index("orders", "by-key", "key")
    await log.produce("orders", "v", key=MOVING)
    await log.create_stream("other", partitions=2)
    for foreign in Unchanged(MOVING, 0, stream="other@1"), Unchanged(FOREIGN):
        with pytest.raises(InvalidRequest, match="expected orders, got other@1"):
            await holds(log, "orders", foreign)
    assert not await holds(log, "orders", Unchanged(MOVING, 0, stream="orders@3"))
    assert not await holds(log, "orders", Unchanged(MOVING, 1, stream="orders@2"))
    term, mark = {"index": "by-key", "eq": "k"}, {"timestamp": 1, "value_crc32": 0}
    for code, condition in [
        ("condition_failed", {"no_match": term | {"after_index": 1 << 40}}),
        ("invalid_request", {"no_match": term}),
        ("invalid_request", {"no_match": term | {"after": 0, "after_index": 1}}),
        ("invalid_request", {"unchanged": {"key": "k", "since": -1, "record": mark}}),
        ("invalid_request", {"unchanged": {"key": "k", "since": 0, "stream": "a b"}}),
    ]:
        await node.refused("POST", RECORDS, code, json=keyed(MOVING) | {"if": condition})


def test_unchanged_takes_a_read_record_or_a_key_with_an_offset() -> None:
    record = Record(b"v", b"k", timestamp=1, offset=7, stream="orders@2")
    condition = Unchanged(record)
    assert condition == Unchanged(b"k", 7, stream="orders@2")
    assert copy.deepcopy(condition)._record == dataclasses.replace(condition)._record == record
    for error, arguments in [
        (TypeError, ("k",)),
        (TypeError, (record, 7)),
        (ValueError, (Record(b"v", b"k"),)),
        (ValueError, (Record(b"v", offset=7),)),
    ]:
        with pytest.raises(error):
            Unchanged(*arguments)


async def test_level_without_the_setting_none_widens_only_with_a_partitioner(start_node) -> None:
    node = await start_node(feature_level_max=10)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders", partitions=3)
        assert await holds(log, "orders@0", Unchanged(MOVING, -1))
        assert await holds(log, "orders@1", Unchanged(MOVING, -1))
        await log.alter_stream("orders", {"partitioner": "murmur2"})
        assert not await holds(log, "orders@2", Unchanged(MOVING, -1))
        with pytest.raises(InvalidRequest, match="feature level 11"):
            await holds(log, "orders", Unchanged(await log.get("orders", MOVING)))
