"""Conditional appends from the Python client."""

from __future__ import annotations

import json
from collections import deque

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, Record, TxAppend, Unchanged
from cute_logger.replication.levels import NEWEST_LEVEL

pytestmark = pytest.mark.slow


@pytest.mark.quick
async def test_conditional_append_updates_a_key_once(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        first = await log.produce("orders", "a", key="c7", only_if=Unchanged("c7", -1))
        with pytest.raises(ConditionFailed) as caught:
            await log.produce("orders", "b", key="c7", only_if=Unchanged("c7", -1))
        assert caught.value.actual == first.first_offset
        since = Unchanged(b"c7", first.first_offset)
        await log.produce("orders", "b", key="c7", only_if=since, idempotency_key="once")
        again = await log.produce("orders", "b", key="c7", only_if=since, idempotency_key="once")
        assert again.duplicate


@pytest.mark.quick
async def test_no_match_condition_holds_while_the_index_finds_nothing_new(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        await log.create_index("orders", "user", on="value:/user")
        nobody = NoMatch("user", "ann", -1)
        await log.produce("orders", '{"user": "ann"}', only_if=nobody)
        with pytest.raises(ConditionFailed):
            await log.produce("orders", '{"user": "ann"}', only_if=nobody)
        bob = NoMatch("user", "bob", -1)
        with pytest.raises(ConditionFailed):
            await log.produce("orders", '{"user": "bob"}', if_offset=0, only_if=bob)


async def test_conditions_may_be_any_sequence(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.produce("orders", "a", key="c7", create=True)
        conditions = deque([Unchanged("c6", -1), Unchanged("c7", -1)])
        with pytest.raises(ConditionFailed):
            await log.produce("orders", "b", only_if=conditions)
        with pytest.raises(ConditionFailed):
            await log.transact([TxAppend("orders", "b", only_if=conditions)])


@pytest.mark.parametrize("user", ["4711", "true", "null", " 1.5", 4711, True, "ann", '"ann"'])
async def test_condition_admits_each_value_once(node, user: str | int) -> None:
    """Each value can be appended only once, even text that looks like another JSON type."""
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("users")
        await log.create_index("users", "by-name", "value:/name")
        await log.create_index("users", "by-key", "key")
        others = ["4711", "true", "null", " 1.5", 4711, True, None, "ann"]
        taken = "ann" if user == '"ann"' else user  # a text in quotes is what they hold
        others.remove(next(each for each in others if each is taken or each == taken))
        if not isinstance(taken, str):
            others.remove(json.dumps(taken))  # it conflicts with its text too
        await log.produce("users", [json.dumps({"name": other}) for other in others])
        record = Record(json.dumps({"name": taken}).encode(), key=str(taken).encode())
        nobody = NoMatch("by-name", user, -1)
        exact = NoMatch("by-name", json.dumps(taken), -1) if isinstance(taken, str) else nobody
        await log.produce("users", record, only_if=exact)
        with pytest.raises(ConditionFailed):
            await log.produce("users", record, only_if=nobody)
        with pytest.raises(ConditionFailed):
            await log.transact([TxAppend("users", record, only_if=nobody)])
        assert [found async for found in log.search("users", "by-name", eq=user)]
        if isinstance(taken, str):
            with pytest.raises(ConditionFailed):
                await log.produce("users", record, only_if=NoMatch("by-key", taken, -1))


async def test_number_like_text_takes_one_request(node, monkeypatch) -> None:
    await node.until(lambda: node.replica.status.cluster().feature_level == NEWEST_LEVEL)
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("users")
        await log.create_index("users", "by-name", "value:/name")
        assert not [found async for found in log.search("users", "by-name", eq="4711")]
        paths, call = [], log._caller.call

        async def counted(request, *rest):
            paths.append(request.path)
            return await call(request, *rest)

        monkeypatch.setattr(log._caller, "call", counted)
        await log.produce("users", '{"name": "1"}', only_if=NoMatch("by-name", "1", -1))
        await log.transact(
            [TxAppend("users", '{"name": "2"}', only_if=NoMatch("by-name", "2", -1))]
        )
        between = log.search("users", "by-name", ge="1", lt="3")
        assert [found.offset async for found in between] == [0, 1]
    appends = ["/v1/producers", "/v1/streams/users/records", "/v1/tx"]
    assert paths == [*appends, "/v1/streams/users/search"]


@pytest.mark.parametrize(
    ("condition", "error"),
    [
        (Unchanged(3, 0), TypeError),
        (Unchanged("a", "b"), TypeError),
        (Unchanged("a", -2), ValueError),
        (NoMatch("user", b"x", 0), TypeError),
        (NoMatch("No", "x", 0), ValueError),
        ({"key": "a"}, TypeError),
    ],
)
async def test_bad_conditions_are_refused_before_anything_is_sent(condition, error) -> None:
    async with AsyncClient(["http://127.0.0.1:1"]) as log:
        with pytest.raises(error):
            await log.produce("orders", "a", only_if=condition)


async def test_a_transaction_depends_on_several_keys(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("orders")
        first = await log.produce("orders", ["a", Record(b"b", key=b"c7")])

        def orders(since: int) -> list[TxAppend]:
            return [
                TxAppend("orders", Record(b"c", key=b"c7"), only_if=Unchanged("c7", since)),
                TxAppend("orders", Record(b"d", key=b"c8"), first.count + 1, Unchanged("c8", -1)),
            ]

        with pytest.raises(ConditionFailed) as refused:
            await log.transact(orders(since=0))
        assert (refused.value.facts["part_index"], refused.value.actual) == (0, 1)
        done = await log.transact(orders(since=1))
        assert [each.first_offset for each in done.appends] == [2, 3]


async def test_an_append_may_depend_on_several_keys(node) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("accounts")
        await log.create_index("accounts", "owner", "header:owner")
        await log.produce("accounts", [Record(b"5", b"ann"), Record(b"0", b"bob")])
        both = [Unchanged("ann", 0), Unchanged("bob", 1), NoMatch("owner", "eve", -1)]
        moved = [Record(b"4", b"ann"), Record(b"1", b"bob")]
        assert (await log.produce("accounts", moved, only_if=both)).first_offset == 2
        for stale in (both, [Unchanged("ann", 2), Unchanged("bob", 1)]):
            with pytest.raises(ConditionFailed):
                await log.produce("accounts", moved, only_if=stale)
            with pytest.raises(ConditionFailed):
                await log.transact([TxAppend("accounts", moved, only_if=stale)])
        with pytest.raises(ValueError, match="at least one"):
            await log.produce("accounts", moved, only_if=[])


@pytest.mark.parametrize("after", [1, 2**63 - 1])
@pytest.mark.parametrize(
    "condition_of",
    [
        lambda after: Unchanged("a", after),
        lambda after: NoMatch("by-key", "a", after),
        lambda after: NoMatch.any({"by-key": "a"}, after=after),
        lambda after: [Unchanged("b", 0), NoMatch.any([], after=after)],
    ],
)
async def test_condition_beyond_the_end_fails(node, condition_of, after: int) -> None:
    async with AsyncClient([node.config.http_url]) as log:
        await log.create_stream("s")
        await log.create_index("s", "by-key", "key")
        await log.produce("s", "v", key="a")
        with pytest.raises(ConditionFailed) as caught:
            await log.produce("s", "v", key="a", only_if=condition_of(after))
        assert (caught.value.actual, caught.value.facts["high_watermark"]) == (-1, 1)
        parts = [TxAppend("s", "v"), TxAppend("s", "v", only_if=condition_of(after))]
        with pytest.raises(ConditionFailed) as caught:
            await log.transact(parts)
        assert caught.value.facts["part_index"] == 1
        assert (await log.produce("s", "v", only_if=condition_of(0))).first_offset == 1
