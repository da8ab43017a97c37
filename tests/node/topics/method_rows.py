"""The meaning of a topic's name in each method of the clients."""

from __future__ import annotations

import inspect
from contextlib import aclosing
from typing import Any

from cute_logger.client import AsyncClient, Client, TxAppend
from cute_logger.client.errors import UnknownKey

from .rows import (
    DEAD_LETTERS,
    NO_STREAM,
    VALUES,
    Call,
    Covers,
    Signals,
    Table,
    Topic,
    has_all_values,
    is_altered,
    is_deleted,
    names_all_partitions,
)

ALL = 'partition="all"'
ANY_KEY = {"by-key": [*VALUES]}


def methods_with_a_stream() -> set[str]:
    naming = {"stream", "streams", "topic", "name", "pattern", "appends"}
    return {
        name
        for kind in (AsyncClient, Client)
        for name, method in inspect.getmembers(kind, callable)
        if not name.startswith("_") and naming & inspect.signature(method).parameters.keys()
    }


def method(name: str, *args: Any, **options: Any) -> Call:
    """Return a call with the topic as its first argument; it collects the items of an iterator."""

    async def call(topic: Topic) -> object:
        result = getattr(topic.log, name)(topic.name, *args, **options)
        return await result if inspect.isawaitable(result) else [item async for item in result]

    return call


def first_item(name: str) -> Call:
    async def call(topic: Topic) -> object:
        async with aclosing(getattr(topic.log, name)(topic.name, 0)) as items:
            return await anext(items)

    return call


def followed(name: str) -> Call:
    async def call(topic: Topic) -> object:
        seen = []
        async with aclosing(getattr(topic.log, name)(topic.name, after=0)) as items:
            while not await has_all_values(topic, seen):
                seen.append(await anext(items))
        return seen

    return call


def consumed(name: str, **options: Any) -> Call:
    async def call(topic: Topic) -> object:
        consume = getattr(topic.log, name)
        async with consume(topic.name, group=topic.name, until_empty=True, **options) as records:
            return [record async for record in records]

    return call


def worked(**options: Any) -> Call:
    async def call(topic: Topic) -> object:
        records = []
        async with topic.log.work(
            topic.name, group=topic.name, until_empty=True, **options
        ) as jobs:
            async for job in jobs:
                async with job:
                    records.append(job.record)
        return records

    return call


def each_key(name: str, **options: Any) -> Call:
    async def call(topic: Topic) -> object:
        try:
            return [await getattr(topic.log, name)(topic.name, key, **options) for key in VALUES]
        except UnknownKey as error:
            return error

    return call


async def have_their_keys(topic: Topic, partitions: list[str]) -> bool:
    records = [await topic.log.get(*each) for each in zip(partitions, VALUES, strict=True)]
    return await has_all_values(topic, records)


async def is_total(topic: Topic, counts: Any) -> bool:
    return counts.total == len(VALUES)


async def send_with_producer(topic: Topic) -> None:
    async with topic.log.producer(topic.name) as producer:
        await producer.send("value")


async def wait_after_work(topic: Topic) -> None:
    await worked(partition="all")(topic)
    await topic.log.wait_for_jobs(topic.name, group=topic.name)


def searches(name: str, *args: Any, **options: Any) -> list[Covers | Signals]:
    return [
        Signals(method(name, *args, **options), ALL),
        Covers(method(name, *args, partition="all", **options)),
    ]


METHODS: Table = {
    "alter_stream": [Covers(method("alter_stream", {"retention.records": 77}), is_altered)],
    "commit_offset": [Signals(lambda topic: topic.log.commit_offset("g", topic.name, 0), "--all")],
    "committed_offset": [
        Signals(lambda topic: topic.log.committed_offset(topic.name, topic.name), "log.group")
    ],
    "consume": [Signals(consumed("consume"), ALL), Covers(consumed("consume", partition="all"))],
    "consume_log": [Covers(consumed("consume_log"))],
    "count": [Covers(method("count"), is_total)],
    "create_index": [Signals(method("create_index", "other", "header:a"), "--all-partitions")],
    "create_stream": [Covers(method("create_stream"), names_all_partitions)],
    "create_token": "its patterns are matched against a topic's name, whatever the partition",
    "dead_letters": DEAD_LETTERS,
    "delete_group": NO_STREAM,
    "delete_stream": [Covers(method("delete_stream"), is_deleted)],
    "dismiss": DEAD_LETTERS,
    "dismiss_all": DEAD_LETTERS,
    "drop_index": [Signals(method("drop_index", "by-key"), "--all-partitions")],
    "get": [Signals(each_key("get"), ALL), Covers(each_key("get", partition="all"))],
    "group": [Covers(method("group", waits=True), names_all_partitions)],
    "groups": [Covers(method("groups", waits=True), names_all_partitions)],
    "idempotency_receipt": "a receipt is in the partition that the append named",
    "index": [Signals(method("index", "by-key"), "--all-partitions")],
    "indexes": [Signals(method("indexes"), "--all-partitions")],
    "jobs": [Signals(lambda topic: topic.log.jobs(topic.name, topic.name), ALL)],
    "lease": [Signals(lambda topic: topic.log.lease("g", topic.name), ALL)],
    "offset_at": [Signals(method("offset_at", "-1h"), "read_log")],
    "partition": [Covers(each_key("partition", partitioner="crc32"), have_their_keys)],
    "produce": [Signals(method("produce", "value"), "log.partition")],
    "producer": [Signals(send_with_producer, "log.partition")],
    "query": searches("query", ANY_KEY),
    "query_page": [Signals(method("query_page", ANY_KEY), ALL)],
    "query_pages": searches("query_pages", ANY_KEY),
    "read": [Signals(method("read"), "read_log")],
    "read_iter": [Signals(method("read_iter"), "read_log")],
    "read_log": [Covers(method("read_log"))],
    "read_log_page": [Covers(method("read_log_page"))],
    "read_log_pages": [Covers(method("read_log_pages"))],
    "read_page": [Signals(method("read_page"), "read_log")],
    "read_pages": [Signals(method("read_pages"), "read_log")],
    "resend": DEAD_LETTERS,
    "resend_all": DEAD_LETTERS,
    "revoke_token": NO_STREAM,
    "search": searches("search", "by-key", prefix="k"),
    "search_page": [Signals(method("search_page", "by-key", prefix="k"), ALL)],
    "search_pages": searches("search_pages", "by-key", prefix="k"),
    "stream": [Signals(method("stream"), "TOPIC@2")],
    "streams": [Covers(method("streams"), names_all_partitions)],
    "tail": [Signals(first_item("tail"), "tail_log")],
    "tail_log": [Covers(followed("tail_log"))],
    "tail_log_pages": [Covers(followed("tail_log_pages"))],
    "tail_pages": [Signals(first_item("tail_pages"), "tail_log")],
    "transact": [
        Signals(lambda topic: topic.log.transact([TxAppend(topic.name, "v")]), "log.partition")
    ],
    "trim": [Signals(method("trim", 1), "cute stream trim")],
    "wait_for_jobs": [Signals(wait_after_work, ALL)],
    "work": [Signals(worked(), ALL), Covers(worked(partition="all"))],
}
