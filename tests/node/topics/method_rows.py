"""The meaning of a topic's name in each public method of `AsyncClient` and `Client`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import aclosing, closing
from dataclasses import dataclass
from typing import Any

from cute_logger.client import AsyncClient, Client, NoMatch, Record, TxAppend, TxCommit
from cute_logger.client.errors import CuteError

from . import rows
from .rows import ALL_KEYS, KEY, REFUSED, Refusal, Row, Table, Topic, changes, fails, shows


def public_methods() -> dict[str, set[str]]:
    """Return the names of each method's parameters."""
    return {
        name: {*inspect.signature(member).parameters}
        for kind in (AsyncClient, Client)
        for name, member in inspect.getmembers(kind, callable)
        if not name.startswith("_")
    }


@dataclass
class Method:
    """A call that either client can make. It collects the items of an iterator."""

    name: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]

    async def __call__(self, topic: Topic, client: AsyncClient | Client) -> object:
        def fill(value: Any) -> Any:
            if isinstance(value, str):
                return topic.fill(value)
            return value(topic) if inspect.isfunction(value) else value

        def start() -> Any:
            options = {name: fill(value) for name, value in self.options.items()}
            return getattr(client, self.name)(*map(fill, self.arguments), **options)

        def has_all(items: list[Any]) -> bool:
            awaited = ["in-first"] if topic.suffix else rows.VALUES
            return all(value in str(items) for value in awaited)

        try:
            if isinstance(client, Client):
                return await asyncio.to_thread(lambda: self._finish_blocking(start(), has_all))
            return await self._finish(start(), has_all)
        except CuteError as error:
            raise Refusal(str(error), error.code, getattr(error, "partitions", None)) from error
        except (ValueError, TimeoutError) as error:
            raise Refusal(str(error)) from error

    async def _finish(self, result: Any, has_all: Callable[[list[Any]], bool]) -> object:
        items = []
        if self.name == "producer":
            async with result as producer:
                for key in ALL_KEYS:
                    await producer.send("v", key=key)
        elif self.name == "table":
            async with result as table:
                items = [*table.values()]
        elif self.name == "work":
            async with result as jobs:
                async for job in jobs:
                    async with job:
                        items.append(job.record)
        elif self.name.startswith("consume"):
            async with result as records:
                items = [record async for record in records]
        elif self.name.startswith("tail"):
            async with aclosing(result):
                while not has_all(items):
                    items.append(await anext(result))
        elif inspect.isawaitable(result):
            return await result
        else:
            items = [item async for item in result]
        return items

    def _finish_blocking(self, result: Any, has_all: Callable[[list[Any]], bool]) -> object:
        items = []
        if self.name == "producer":
            with result as producer:
                for key in ALL_KEYS:
                    producer.send("v", key=key)
        elif self.name == "table":
            with result as table:
                items = [*table.values()]
        elif self.name == "work":
            with result as jobs:
                for job in jobs:
                    with job:
                        items.append(job.record)
        elif self.name.startswith("consume"):
            with result as records:
                items = [*records]
        elif self.name.startswith("tail"):
            with closing(result):
                while not has_all(items):
                    items.append(next(result))
        else:
            return [*result] if hasattr(result, "__next__") else result
        return items


def call(name: str, /, *arguments: Any, **options: Any) -> Any:
    """Return a call. Its strings are filled in, and its functions are called with the topic."""
    return Method(name, arguments, options)


def reads(name: str, /, *arguments: Any, **options: Any) -> Row:
    method = call(name, "NAME", *arguments, **options)
    return Row(method, rows.ALL_RECORDS, rows.NOTHING)


def follows(name: str, **options: Any) -> Row:
    method = call(name, "NAME", **options)
    return Row(method, rows.ALL_RECORDS, rows.FIRST_RECORD, rows.add_first_record)


def reads_one_partition(name: str, /, *arguments: Any, **options: Any) -> Row:
    method = call(name, "NAME", *arguments, **options)
    return Row(method, REFUSED, rows.FIRST_RECORD, rows.add_first_record)


def consumes(name: str, *, whole: rows.Check, first: rows.Check) -> Row:
    method = call(name, "NAME", group="GROUP", until_empty=True)
    return Row(method, whole, first, rows.add_first_record)


def on_letters(name: str, *arguments: Any, first: rows.Check) -> list[Row]:
    return [Row(call(name, "NAME", *arguments), REFUSED, first, rows.add_dead_letter)]


async def finish_second_partition(topic: Topic) -> None:
    await topic.log.commit_offset(topic.group, f"{topic.name}@1", 2)


ANY_KEY = {"by-key": [*ALL_KEYS, "key-first"]}
RECORDS = [Record("v", key=key) for key in ALL_KEYS]
CONSUMED = changes(*rows.VALUES, "TOPIC@2", offset=[1, 2, 2])
FIRST_CONSUMED = changes("in-first", offset=[1, 0, 0])
METHODS: Table = {
    "alter_stream": [
        Row(call("alter_stream", "NAME", {"retention.records": 77}), rows.ALTERED, rows.NEEDS_TOPIC)
    ],
    "commit_offset": [
        Row(
            call("commit_offset", "GROUP", "NAME", 1),
            REFUSED,
            rows.FIRST_COMMITTED,
            rows.add_first_record,
        )
    ],
    "committed_offset": [
        Row(
            call("committed_offset", "GROUP", "NAME"),
            REFUSED,
            shows("^0$"),
            finish_second_partition,
        )
    ],
    "consume": [consumes("consume", whole=CONSUMED, first=FIRST_CONSUMED)],
    "consume_log": [
        Row(
            call("consume_log", "NAME", group="GROUP-log", until_empty=True),
            rows.ALL_RECORDS,
            rows.NOTHING,
        )
    ],
    "count": [Row(call("count", "NAME"), shows("records=4"), shows(r"entries=\[\]"))],
    "create_index": [
        Row(call("create_index", "NAME", "other", "header:a"), rows.INDEXED, rows.FIRST_INDEXED)
    ],
    "create_stream": [Row(call("create_stream", "NAME"), rows.ALL_PARTITIONS, shows())],
    "create_token": [
        Row(
            call("create_token", "GROUP", "read", streams=lambda topic: [topic.called], groups=[]),
            shows(),
            rows.INVALID_PATTERN,
        )
    ],
    "dead_letters": on_letters("dead_letters", first=rows.only_first("the job fails")),
    "delete_stream": [Row(call("delete_stream", "NAME"), rows.is_deleted, rows.NEEDS_TOPIC)],
    "dismiss": on_letters("dismiss", [0], first=shows(r"^\[0\]$")),
    "dismiss_all": on_letters("dismiss_all", first=shows(r"^\[0\]$")),
    "drop_index": [Row(call("drop_index", "NAME", "by-key"), rows.UNINDEXED, rows.FIRST_UNINDEXED)],
    "get": [
        Row(call("get", "NAME", KEY), rows.KEYS_RECORD, fails("unknown_key")),
        reads_one_partition("get", "key-first", as_of=1),
    ],
    "groups": [
        Row(call("groups", stream="NAME"), REFUSED, rows.only_first("TOPIC@0")),
    ],
    "idempotency_receipt": [
        Row(
            call("idempotency_receipt", "NAME", "once"),
            shows("TOPIC@2"),
            fails("has not been used"),
            rows.add_receipt,
        )
    ],
    "index": [
        Row(
            call("index", "NAME", "last"),
            shows("last"),
            fails("unknown_index"),
            rows.add_last_index,
        )
    ],
    "indexes": [
        Row(
            call("indexes", "NAME"),
            shows("last"),
            shows("by-key", without=("last",)),
            rows.add_last_index,
        )
    ],
    "jobs": [Row(call("jobs", "NAME", "GROUP"), REFUSED, rows.NOTHING)],
    "lease": [Row(call("lease", "GROUP", "NAME"), REFUSED, rows.only_first("TOPIC@0"))],
    "offset_at": [Row(call("offset_at", "NAME", "-1h"), REFUSED, shows("^0$"))],
    "partition": [Row(call("partition", "NAME", KEY), shows("^TOPIC@2$"), shows("^TOPIC@0$"))],
    "produce": [
        Row(call("produce", "NAME", "v", key=KEY), rows.APPENDED_BY_KEY, rows.APPENDED_TO_FIRST),
        Row(call("produce", "NAME", "v"), *[changes("TOPIC@0", end=[1, 2, 2])] * 2),
        Row(call("produce", "NAME", RECORDS), rows.refused("producer|transact"), rows.NOT_SPLIT),
        Row(call("produce", "NAME", "v", if_offset=0), REFUSED, rows.APPENDED_TO_FIRST),
        Row(
            call("produce", "NAME", "v", only_if=NoMatch("by-key", KEY, -1)),
            fails("condition_failed"),
            fails("condition_failed", "partitioner=none"),
        ),
    ],
    "producer": [Row(call("producer", "NAME"), rows.SPLIT, rows.NOT_SPLIT)],
    "query": [
        reads("query", ANY_KEY),
        Row(call("query", "NAME", ANY_KEY, after=0), REFUSED, rows.NOTHING, rows.add_first_record),
    ],
    "query_page": [
        Row(call("query_page", "NAME", ANY_KEY), shows("value-of-|cursor='"), rows.NOTHING)
    ],
    "query_pages": [reads("query_pages", ANY_KEY)],
    "read": [reads("read"), reads("read", 0)],
    "read_iter": [reads("read_iter"), reads("read_iter", 0)],
    "read_log": [reads("read_log")],
    "read_log_page": [reads("read_log_page")],
    "read_log_pages": [reads("read_log_pages")],
    "read_page": [reads_one_partition("read_page")],
    "read_pages": [reads("read_pages"), reads("read_pages", 0)],
    "resend": on_letters("resend", 0, first=rows.NOTHING),
    "resend_all": on_letters("resend_all", first=shows("1")),
    "search": [reads("search", "by-key", prefix="k")],
    "search_page": [
        Row(
            call("search_page", "NAME", "by-key", prefix="k"),
            shows("value-of-|cursor='"),
            rows.NOTHING,
        )
    ],
    "search_pages": [reads("search_pages", "by-key", prefix="k")],
    "stream": [Row(call("stream", "NAME"), rows.ALL_PARTITIONS, rows.NOTHING)],
    "streams": [Row(call("streams", "NAME"), rows.ALL_LISTED, rows.FIRST_LISTED)],
    "table": [reads("table")],
    "tail": [follows("tail", start="-1h"), follows("tail", start=0)],
    "tail_log": [follows("tail_log", after=0)],
    "tail_log_pages": [follows("tail_log_pages", after=0)],
    "tail_pages": [follows("tail_pages", start="-1h"), follows("tail_pages", start=0)],
    "transact": [
        Row(
            call("transact", lambda topic: [TxAppend(topic.called, RECORDS)]),
            rows.SPLIT,
            rows.NOT_SPLIT,
        ),
        Row(
            call("transact", [], lambda topic: [TxCommit(topic.group, topic.called, 1)]),
            REFUSED,
            rows.FIRST_COMMITTED,
            rows.add_first_record,
        ),
    ],
    "trim": [Row(call("trim", "NAME", 1), REFUSED, rows.FIRST_TRIMMED, rows.add_first_record)],
    "wait_for_jobs": [
        Row(
            call(
                "wait_for_jobs", "NAME", "GROUP", timeout=lambda topic: None if topic.suffix else 1
            ),
            fails("timed out"),
            shows(),
            finish_second_partition,
        )
    ],
    "work": [consumes("work", whole=CONSUMED, first=FIRST_CONSUMED)],
}

METHODS_WITHOUT_A_STREAM = {
    *("add_member", "bootstrap_cluster", "cluster", "drain", "found_cluster", "remove_member"),
    *("transfer_leadership", "undrain"),
    *("close", "delete_group", "group", "release_lease", "revoke_token", "tokens"),
}
