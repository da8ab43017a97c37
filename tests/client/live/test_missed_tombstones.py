"""A consumer sees each deletion or gets Gap, and `Unchanged` does not overlook an expired one."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, Consumer, Gap, Record, Unchanged
from cute_logger.replication.state import tombstones
from support.waiting import until

pytestmark = pytest.mark.slow

CONFIG = {"cleanup.policy": "compact", "delete.retention.ms": 0, "segment.ms": 0}
USERS = "users@0"
forms = pytest.mark.parametrize("form_name", ["partition", "topic", "pattern"])


@pytest.fixture
async def log(start_node: Any) -> AsyncIterator[AsyncClient]:
    """A client of a stream that has the keys `ann` and `bob`, and is compacted at once."""
    node = await start_node(compaction_period=100)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("users", CONFIG)
        await log.produce(USERS, [Record(b"active", b"ann"), Record(b"active", b"bob")])
        yield log


def consumer(log: AsyncClient, form_name: str, **options: Any) -> Consumer:
    if form_name == "pattern":
        return log.consume_log("user*", group="logins", **options)
    return log.consume("users" if form_name == "topic" else USERS, group="logins", **options)


async def changes(log: AsyncClient, form_name: str, **options: Any) -> dict[Any, Any]:
    async with consumer(log, form_name, until_empty=True, **options) as records:
        return {each.key: each.value async for each in records if each.key != b"other"}


async def has_record_after_a_pass(log: AsyncClient, key: bytes) -> bool:
    """Replace another key's record, wait until it is removed, and look for `key`."""
    replaced = (await log.produce(USERS, "x", key="other")).first_offset
    await log.produce(USERS, "x", key="other")

    async def is_removed() -> bool:
        return all(each.offset != replaced for each in await log.read(USERS))

    await until(is_removed)
    return any(each.key == key for each in await log.read(USERS))


async def expire_tombstone(log: AsyncClient, key: bytes) -> None:
    async def is_gone() -> bool:
        return not await has_record_after_a_pass(log, key)

    await until(is_gone)


@forms
async def test_tombstone_waits_until_the_group_has_read_it(
    log: AsyncClient, form_name: str
) -> None:
    assert len(await changes(log, form_name)) == 2
    await log.produce(USERS, Record(None, b"ann"))
    for _ in range(4):
        assert await has_record_after_a_pass(log, b"ann")
    assert await changes(log, form_name) == {b"ann": None}
    await expire_tombstone(log, b"ann")
    assert await changes(log, form_name) == {}


@forms
async def test_consumer_that_is_too_late_gets_gap(
    log: AsyncClient, form_name: str, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(tombstones, "TOMBSTONE_WAIT_MS", 0)
    await changes(log, form_name)
    receipt = await log.produce(USERS, Record(None, b"ann"))
    await expire_tombstone(log, b"ann")
    for _ in range(2):
        with pytest.raises(Gap, match="removed tombstones of users") as raised:
            await changes(log, form_name)
    assert (
        raised.value.end == (receipt.index if form_name == "pattern" else receipt.last_offset) + 1
    )
    assert await changes(log, form_name, on_gap="skip") == {}
    assert "skipping removed tombstones" in caplog.text
    assert await changes(log, form_name) == {}


async def test_running_consumer_gets_gap(log: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stall_and_continue() -> None:
        async with consumer(log, "topic") as records:
            await anext(records)
            await log.produce(USERS, Record(None, b"ann"))
            await expire_tombstone(log, b"ann")
            async for _ in records:
                pass

    monkeypatch.setattr(tombstones, "TOMBSTONE_WAIT_MS", 0)
    with pytest.raises(Gap):
        await stall_and_continue()


async def test_unchanged_fails_for_a_key_whose_tombstone_has_expired(log: AsyncClient) -> None:
    deleted_at = (await log.produce(USERS, Record(None, b"ann"))).first_offset
    await expire_tombstone(log, b"ann")
    with pytest.raises(ConditionFailed, match="tombstone that has expired"):
        await log.produce(USERS, "stale", key="ann", only_if=Unchanged("ann", 0))
    for key, since in ("bob", 1), ("cat", -1), ("ann", deleted_at):
        await log.produce(USERS, "new", key=key, only_if=Unchanged(key, since))
