"""Topics below feature level 10, where a bare name is the first partition, and the level's rise."""

from __future__ import annotations

import asyncio
import json

import pytest

from cute_logger import Record, TxAppend, TxCommit
from cute_logger.client.api.generated_keys import GeneratedKey
from cute_logger.node.http.own_writes import OwnWrites
from cute_logger.replication import levels
from cute_logger.replication.state.commands import RaiseLevel
from support import door
from support.waiting import until

from .helpers import (
    KEYS,
    POSITION,
    RECORDS,
    STREAM,
    alter,
    append,
    check_refusal,
    create_topic,
    ends,
    follow,
    get,
    has_topic_names,
    held_queue,
    keyed,
    queued,
    refused,
)

STORED_NAMES = ["orders", "orders@1", "orders@2"]
ONCE = {"Idempotency-Key": "once"}


@pytest.fixture(params=["node", pytest.param("cluster", marks=pytest.mark.slow)])
def layout(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(autouse=True)
def base_level(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "NEWEST_LEVEL", levels.BASE_LEVEL)


@pytest.fixture
async def entry(nodes):
    await create_topic(nodes[-1])
    assert nodes[0].replica.status.feature_level == levels.BASE_LEVEL
    return nodes[-1]


async def raise_level(leader) -> None:
    command = RaiseLevel(levels.TOPIC_NAMES, leader.replica.writes.wall_ms())
    await leader.replica.writes.call(command, door.DEADLINE_S)


async def headers_of(node, method: str, path: str, **options) -> tuple[str | None, str | None]:
    async with node.http.request(method, node.url(path), **options) as response:
        assert response.ok, await response.text()
        return response.headers.get("Cute-Partitions"), response.headers.get("Cute-Feature-Level")


@pytest.mark.parametrize("name", ["orders", "orders@0"])
async def test_bare_name_and_first_partition_mean_the_same(entry, name: str) -> None:
    stream = f"/v1/streams/{name}"
    await append(entry, "orders@1", keyed("k", "elsewhere"))
    part = {"stream": name, **keyed(*KEYS)}
    commit = {"group": "g", "stream": name, "offset": 1}
    done = await entry.call(
        "POST", "/v1/tx", status=200, json={"appends": [part], "commits": [commit]}
    )
    named = [
        *done["appends"],
        *done["commits"],
        await append(entry, name, keyed(*KEYS, "k") | {"if": {"offset": 3}}),
        await entry.call("POST", f"{stream}/records", status=200, data="a line"),
        await get(entry, f"{stream}/records"),
        await get(entry, f"{stream}/counts"),
        await get(entry, f"/v1/groups/g/streams/{name}/offset"),
        *(await get(entry, "/v1/groups/g"))["streams"],
        *(await get(entry, "/v1/log?streams=orders@0"))["records"],
    ]
    assert {each["stream"] for each in named} == {"orders"}
    assert ends(entry) == [8, 2, 0]
    assert "stream" not in await get(entry, f"{stream}/keys/k")
    problem = await entry.refused("GET", f"{stream}/keys/elsewhere", "unknown_key")
    assert problem.get("partitions") == (STORED_NAMES if name == "orders" else None)
    index = {"kind": "btree", "on": "key"}
    await entry.call("PUT", f"{stream}/indexes/by-key", status=201, json=index)
    assert list((await get(entry, "/v1/indexes"))["streams"]) == ["orders"]


async def test_responses_tell_of_the_other_partitions_until_the_level_rises(entry, leader) -> None:
    assert (await get(entry, STREAM))["partitions"] == STORED_NAMES
    assert (await get(entry, RECORDS))["partitions"] == STORED_NAMES
    assert await headers_of(entry, "GET", RECORDS) == ("3", None)
    assert await headers_of(entry, "POST", RECORDS, json=keyed(None)) == ("3", None)
    first = "POST", f"{STREAM}@0/records"
    assert await headers_of(entry, *first, json=keyed(None)) == (None, None)
    await raise_level(leader)
    await has_topic_names(entry)
    assert await headers_of(entry, *first, json=keyed(None)) == (None, "10")


async def test_trim_and_errors_tell_of_the_other_partitions(entry) -> None:
    await append(entry, "orders", keyed("k"))
    trimmed = await entry.call("POST", f"{STREAM}/trim", status=200, json={"before": 1})
    assert trimmed == {"log_start_offset": 1, "partitions": STORED_NAMES}
    assert "partitions" not in await entry.read("orders@1")
    async with entry.http.get(entry.url(f"{RECORDS}?offset=99")) as response:
        assert (response.status, response.headers["Cute-Partitions"]) == (416, "3")


async def test_receipts_of_one_vector_have_their_own_number_of_partitions(node) -> None:
    await create_topic(node)
    await node.create("plain")
    paths = RECORDS, "/v1/streams/plain/records", RECORDS
    with held_queue(node):
        requests = [
            await queued(node, headers_of(node, "POST", path, json=keyed(None))) for path in paths
        ]
    assert [count for count, _ in await asyncio.gather(*requests)] == ["3", None, "3"]


async def test_token_learns_only_the_partitions_of_its_own_streams(start_node, tmp_path) -> None:
    (root := tmp_path / "root").touch(mode=0o600)
    root.write_text("r" * 40)
    node = await start_node(root_token_file=str(root))
    node.http.headers["Authorization"] = f"Bearer {root.read_text()}"
    body = {"name": "t", "role": "read", "streams": ["own"], "groups": ["*"]}
    token = (await node.call("POST", "/v1/tokens", status=200, json=body))["token"]
    headers = {"Authorization": f"Bearer {token}"}
    for stream, expected in ("own", "3"), ("other", None):
        await node.replica.writes.create_stream(stream, {}, partitions=3, timeout_s=60)
        url = node.url(f"/v1/streams/{stream}/records")
        for method in "GET", "POST":
            async with node.http.request(method, url, headers=headers) as response:
                assert response.headers.get("Cute-Partitions") == expected, method


async def test_condition_by_the_bare_name_covers_partitions_that_are_added_ahead(node) -> None:
    await create_topic(node, 1)
    unique = keyed("k") | {"if": {"unchanged": {"key": "k", "since": -1}}}
    with held_queue(node):
        requests = [
            await queued(node, alter(node, partitions=2)),
            await queued(node, append(node, "orders@1", keyed("k"))),
            await queued(node, node.refused("POST", RECORDS, "condition_failed", json=unique)),
        ]
    assert (await asyncio.gather(*requests))[2]["stream"] == "orders@1"


async def test_nothing_is_routed_or_stored_for_it(entry, leader) -> None:
    for method in "GET", "POST":
        await entry.refused(method, f"{STREAM}/partitioner", "not_found")
    config = {"partitioner": "crc32"}
    for method, path, body in [
        ("PUT", "/v1/streams/other", {"config": config}),
        ("PATCH", STREAM, {"config": config}),
        ("PATCH", STREAM, {"config": config, "partitions": 4}),
    ]:
        problem = await entry.refused(method, path, "invalid_request", json=body)
        assert "requires feature level 10" in problem["detail"]
    await alter(entry, config={"partitioner": "unset"})
    assert "partitioner" not in leader.replica.reads.stream_config("orders")
    assert ends(leader) == [0, 0, 0]


async def test_frames_take_both_names_until_the_level_rises(node) -> None:
    await create_topic(node)
    async with door.door(node.config.http) as end:
        assert (await end.frame()).body()["has_partition_names"] is True
        end.send(
            door.append(1, door.batch(b"v")), door.append(2, door.batch(b"v"), stream="orders@0")
        )
        for reply in (await end.frames(2)).values():
            assert (reply.body()["receipt"]["stream"], reply.body()["partitions"]) == ("orders", 3)
        end.send(follow(3, "orders"))
        assert (await end.frame()).kind != door.PROBLEM
        await raise_level(node)
        while (reply := await end.frame()).kind != door.PROBLEM:
            pass
        check_refusal(reply.problem(), "/v1/log")


async def test_long_poll_ends_when_the_level_rises(entry, leader) -> None:
    poll = asyncio.ensure_future(
        refused(entry, "GET", f"{RECORDS}?offset=0&wait_ms=60000", "/v1/log")
    )
    await until(lambda: bool(entry.context.polls))
    await raise_level(leader)
    async with asyncio.timeout(50):  # below the wait
        await poll


async def test_retries_are_stored_once_across_the_rise(entry, leader) -> None:
    tx = {"json": {"appends": [{"stream": "orders", **keyed(*KEYS)}]}, "headers": ONCE}
    await append(entry, "orders", keyed(KEYS[2]), headers=ONCE)
    await entry.call("POST", "/v1/tx", status=200, **tx)
    await raise_level(leader)
    receipts = [
        await append(entry, "orders", keyed(KEYS[2]), headers=ONCE),
        *(await entry.call("POST", "/v1/tx", status=200, **tx))["appends"],
    ]
    assert [(each["stream"], each["duplicate"]) for each in receipts] == [("orders@0", True)] * 2
    assert ends(leader) == [4, 0, 0]


async def test_write_behind_the_rise_follows_the_rule(entry, leader) -> None:
    with held_queue(leader):
        requests = [
            await queued(leader, raise_level(leader)),
            await queued(leader, append(entry, "orders", keyed(KEYS[2]))),
            await queued(leader, append(entry, "orders@0", keyed(KEYS[1]))),
        ]
    await asyncio.gather(*requests)
    assert ends(leader) == [1, 0, 1]


@pytest.mark.slow
async def test_forwarded_first_partition_keeps_its_meaning_if_the_level_has_risen(
    cluster, monkeypatch
) -> None:
    leader, follower, _ = cluster
    await create_topic(follower)
    await follower.create("dead")
    follower.replica._engine.machine.backlog.is_copying_state = True  # apply pauses
    await raise_level(leader)

    async def at_once(*_) -> None:
        pass

    monkeypatch.setattr(OwnWrites, "after_writes", at_once)
    line = {"data": json.dumps({"id": KEYS[1]}), "headers": {"Content-Type": "application/jsonl"}}
    await append(follower, "orders@0", keyed(*KEYS))
    await follower.call("POST", f"{STREAM}%400/records?key_field=id", status=200, **line)
    parts = [{"stream": "orders@0", **keyed(*KEYS)}]
    commits = [{"group": "g", "stream": "orders@0", "offset": 1}]
    await follower.call("POST", "/v1/tx", status=200, json={"appends": parts, "commits": commits})
    work = {"take": 1, "attempts": 1, "dead_letters": "dead@0"}
    await follower.call("POST", f"{POSITION}@0/jobs", status=200, json=work)
    assert ends(leader) == [7, 0, 0]
    assert (await append(follower, "orders", keyed(KEYS[2])))["stream"] == "orders@2"
    assert follower.replica.status.feature_level == levels.BASE_LEVEL
    parts = [{"stream": name, **keyed(KEYS[1])} for name in ("orders", "orders@0")]
    commits = [{"group": "other", "stream": "orders@0", "offset": 1}]
    await follower.call("POST", "/v1/tx", status=200, json={"appends": parts, "commits": commits})
    assert ends(leader) == [8, 1, 1]
    follower.replica._engine.machine.backlog.is_copying_state = False


async def test_transaction_with_both_names_keeps_both_meanings_across_the_rise(node, log) -> None:
    await create_topic(node)
    await log.stream("orders")
    await raise_level(node)
    receipt = await log.transact(
        appends=[TxAppend(name, [Record("v", KEYS[2])]) for name in ("orders", "orders@0")],
        commits=[TxCommit("g", "orders@0", 0)],
        idempotency_key=GeneratedKey("of-a-consumer"),
    )
    assert [each.stream for each in receipt.appends] == ["orders@2", "orders@0"]


@pytest.mark.parametrize("has_risen", [False, True])
async def test_dead_letter_names_its_origin_as_calls_accept_it(node, log, has_risen: bool) -> None:
    await create_topic(node)
    await node.create("plain")
    await node.create("dead")
    for name in "orders@0", "orders@1", "plain":
        await append(node, name, keyed("k"))
        jobs, work = f"/v1/groups/g/streams/{name}/jobs", {"attempts": 1, "dead_letters": "dead"}
        taken = await node.call("POST", jobs, status=200, json={"take": 1, **work})
        failed = {"failed": [{"lease": taken["lease"], "offsets": [0]}], **work}
        await node.call("POST", jobs, status=200, json=failed)
    if has_risen:
        await raise_level(node)
    letters = await log.dead_letters("dead")
    assert [letter.origin for letter in letters] == ["orders@0", "orders@1", "plain"]
    assert letters[0].record.headers["cute-stream"] == "orders"
