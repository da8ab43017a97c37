"""The calls that must give the same result on a topic as on a plain stream with the same commits.

Each row gets the same random numbers for both streams. Its result has nothing that names a
partition or an offset.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from datetime import UTC, datetime
from random import Random
from typing import Any

from cute_logger.client import AsyncClient, LeaseLost, Record, UnknownKey

from .twins import FIRST_MS, KEYS, Twin

type Row = Callable[[Twin, Random], Awaitable[object]]

ROWS: dict[str, list[Row]] = {}
"""The rows by method, by `cute COMMAND`, and by route."""


def row(*interfaces: str) -> Callable[[Row], Row]:
    def add(function: Row) -> Row:
        for name in interfaces:
            ROWS.setdefault(name, []).append(function)
        return function

    return add


def seen(records: Iterable[Record]) -> list[tuple]:
    return [(each.key, each.value, each.timestamp) for each in records]


def printed(lines: Iterable[Any]) -> list[tuple]:
    return [(each.get("key"), each["value"], each["timestamp"]) for each in lines]


async def run(twin: Twin, line: str) -> list[tuple]:
    return printed(map(json.loads, (await twin.cute(line)).splitlines()))


async def of_pages(pages: AsyncIterator[Any]) -> list[tuple]:
    return [each async for page in pages for each in seen(page.records)]


async def until_last(twin: Twin, items: AsyncIterator[Any]) -> list[tuple]:
    """Follow records or pages up to the stream's last record."""
    (last,), found = seen(await twin.log.read(twin.name, order="desc", limit=1)), []
    async with aclosing(items):
        while found[-1:] != [last]:
            item = await anext(items)
            found += seen([item] if isinstance(item, Record) else item.records)
    return found


def a_time(rng: Random) -> datetime:
    return datetime.fromtimestamp((FIRST_MS + rng.randrange(20_000, 90_000)) / 1000, UTC)


def some(rng: Random, **options: Any) -> dict[str, Any]:
    return {name: value for name, value in options.items() if rng.random() < 0.3}


def text_filters(rng: Random) -> dict[str, Any]:
    return some(rng, where="price>1", level="error", excludes='"b"', contains='"a"')


def times(rng: Random) -> dict[str, Any]:
    earlier, later = sorted([a_time(rng), a_time(rng)])
    return some(rng, from_time=earlier, to_time=later)


def filters(rng: Random) -> dict[str, Any]:
    return text_filters(rng) | times(rng) | some(rng, order="desc")


def a_start(rng: Random) -> dict[str, Any]:
    return rng.choice([{}, {"start": -rng.randint(1, 30)}, {"timestamp": a_time(rng)}])


def a_search(rng: Random) -> dict[str, Any]:
    searches = [
        {"index": "user", "eq": rng.choice("abc")},
        {"index": "user", "prefix": ""},
        {"index": "price", "ge": rng.randrange(3), "lt": rng.randrange(3, 7)},
    ]
    return rng.choice(searches) | text_filters(rng) | some(rng, order="desc")


def flags(rng: Random, *choices: str) -> str:
    return " ".join(each for each in choices if rng.random() < 0.3)


# ---- reads


@row("read")
async def read(twin: Twin, rng: Random) -> object:
    start, options = a_start(rng), filters(rng) | some(rng, limit=7, key=rng.choice(KEYS))
    return seen(await twin.log.read(twin.name, start.pop("start", None), **start, **options))


@row("read_iter")
async def read_iter(twin: Twin, rng: Random) -> object:
    options = a_start(rng) | filters(rng) | some(rng, stop=a_time(rng))
    return seen([each async for each in twin.log.read_iter(twin.name, **options)])


@row("read_pages")
async def read_pages(twin: Twin, rng: Random) -> object:
    options = a_start(rng) | filters(rng)
    return await of_pages(twin.log.read_pages(twin.name, page_records=9, **options))


@row("read_pages")
async def continue_at_a_cursor(twin: Twin, rng: Random) -> object:
    """Read what has come since this row last ran, with another call for each page."""
    found: list[tuple] = []
    while True:
        async with aclosing(twin.log.read_pages(twin.name, twin.cursor, page_records=9)) as pages:
            page = await anext(pages)
        twin.cursor = page.cursor
        if not page.records:
            return found
        found += seen(page.records)


@row("tail")
async def tail(twin: Twin, rng: Random) -> object:
    start = rng.choice([None, -rng.randint(1, 30), a_time(rng)])
    return await until_last(twin, twin.log.tail(twin.name, start))


@row("tail_pages")
async def tail_pages(twin: Twin, rng: Random) -> object:
    async with aclosing(twin.log.read_pages(twin.name, page_records=3)) as pages:
        first = await anext(pages)
    return seen(first.records) + await until_last(
        twin, twin.log.tail_pages(twin.name, first.cursor)
    )


@row("read_log", "read_log_page", "read_log_pages")
async def read_log(twin: Twin, rng: Random) -> object:
    log, options = twin.log, text_filters(rng) | some(rng, order="desc")
    return (
        seen(await log.read_log(twin.name, **options)),
        await of_pages(log.read_log_pages(twin.name, **options, **times(rng))),
        seen((await log.read_log_page(twin.name, limit=10_000, **options)).records),
    )


@row("tail_log", "tail_log_pages")
async def tail_log(twin: Twin, rng: Random) -> object:
    follow = rng.choice([twin.log.tail_log, twin.log.tail_log_pages])
    return await until_last(twin, follow(twin.name))


@row("get")
async def get(twin: Twin, rng: Random) -> object:
    found = []
    for key in KEYS:
        with suppress(UnknownKey):
            found.append(await twin.log.get(twin.name, key))
    return seen(found)


@row("table")
async def table(twin: Twin, rng: Random) -> object:
    async with twin.log.table(twin.name) as newest:
        return sorted(seen(newest.values()))


@row("count")
async def count(twin: Twin, rng: Random) -> object:
    options = text_filters(rng) | times(rng) | some(rng, by="user")
    return (await twin.log.count(twin.name, **options)).entries


# ---- searches


@row("search")
async def search(twin: Twin, rng: Random) -> object:
    options = a_search(rng) | some(rng, limit=5)
    return seen([each async for each in twin.log.search(twin.name, **options)])


@row("search_page", "search_pages")
async def search_pages(twin: Twin, rng: Random) -> object:
    options = a_search(rng) | {"limit": 6}
    first = await twin.log.search_page(twin.name, **options)
    rest = twin.log.search_pages(twin.name, cursor=first.cursor, **options)
    return seen(first.records) + (await of_pages(rest) if first.cursor else [])


@row("query")
async def query(twin: Twin, rng: Random) -> object:
    options = filters(rng) | some(rng, limit=5)
    return seen((await twin.log.query(twin.name, {"user": "a"}, {"price": 1}, **options)).records)


@row("query_page", "query_pages")
async def query_pages(twin: Twin, rng: Random) -> object:
    item, options = {"user": ["a", "b"]}, filters(rng) | {"limit": 6}
    first = await twin.log.query_page(twin.name, item, **options)
    rest = twin.log.query_pages(twin.name, item, cursor=first.cursor, **options)
    return seen(first.records) + (await of_pages(rest) if first.cursor else [])


# ---- groups


@row("consume", "consume_log")
async def new_group(twin: Twin, rng: Random) -> object:
    consume = rng.choice([twin.log.consume, twin.log.consume_log])
    options = {"group": twin.new_group(), "until_empty": True} | some(rng, start=a_time(rng))
    async with consume(twin.name, **options) as records:
        return seen([each async for each in records])


@row("consume")
async def group_that_stops(twin: Twin, rng: Random) -> object:
    async with twin.log.consume(twin.name, group=f"{twin.name}-stops", until_empty=True) as records:
        batch = await records.batch(rng.randint(1, 9))
        await records.transact()
        return seen(batch)


@row("consume")
async def group_that_crashes(twin: Twin, rng: Random) -> object:
    """Replace a consumer at work. Its successor may repeat records, but only the last ones."""
    options = {"group": f"{twin.name}-crashes", "member": "m", "until_empty": True}
    before: list[tuple] = []
    with suppress(LeaseLost):
        async with AsyncClient(twin.urls) as log, log.consume(twin.name, **options) as crashing:
            for _ in range(rng.randrange(6)):
                before += seen(filter(None, [await anext(crashing, None)]))
                await asyncio.sleep(rng.random())
            async with twin.log.consume(twin.name, **options) as successor:
                after = seen([each async for each in successor])
    repeated = len({*before} & {*after})
    assert before[len(before) - repeated :] == after[:repeated]
    return before + after[repeated:]


@row("work", "wait_for_jobs")
async def workers(twin: Twin, rng: Random) -> object:
    """Return each key's runs by two workers, which take their time and retry some jobs.

    Their group starts after the first rounds, and then continues.
    """
    if (await twin.log.stream(twin.name)).records < 130:
        return {}
    group = f"{twin.name}-workers"
    runs: dict[bytes, list[tuple]] = {}
    running: set[bytes] = set()
    overlaps: list[bytes] = []
    failing_ms = rng.randrange(7)

    async def loop(jobs: AsyncIterator[Any]) -> None:
        async for job in jobs:
            async with job:
                record = job.record
                if record.key in running:
                    overlaps.append(record.key)
                running.add(record.key)
                await asyncio.sleep(rng.random() / 100)
                running.discard(record.key)
                runs.setdefault(record.key, []).append((*seen([record]), job.attempt))
                if job.attempt == 1 and record.timestamp % 7 == failing_ms:
                    job.retry(after=0.05)

    async with (
        twin.log.work(twin.name, group=group) as one,
        twin.log.work(twin.name, group=group) as other,
        asyncio.TaskGroup() as loops,
    ):
        for jobs in one, one, other:
            loops.create_task(loop(jobs))
        await twin.log.wait_for_jobs(twin.name, group, partition="all", timeout=600)
        done = {key: [*own] for key, own in runs.items()}
        one.stop()
        other.stop()
    assert not overlaps
    return done


@row("cute group commit")
async def moved_group(twin: Twin, rng: Random) -> object:
    group = twin.new_group()
    await twin.cute(f"group commit {group} NAME {a_time(rng).isoformat()}")
    async with twin.log.consume(twin.name, group=group, until_empty=True) as records:
        return seen([each async for each in records])


# ---- descriptions


@row("stream", "streams", "cute stream info", "cute stream ls")
async def totals(twin: Twin, rng: Random) -> object:
    described = await twin.log.stream(twin.name)
    listed = [each.name for each in await twin.log.streams(twin.name)]
    lines = (await twin.cute("stream ls NAME")).decode()
    assert all(name in lines for name in listed)
    counts = [(await twin.log.count(name)).total for name in listed]
    info = json.loads(await twin.cute("stream info NAME --json"))
    return described.records, info["records"], sum(counts)


# ---- commands


@row("cute read")
async def cute_read(twin: Twin, rng: Random) -> object:
    earlier, later = sorted(a_time(rng).isoformat() for _ in range(2))
    start = rng.choice(["", "--from -12", f"--from {earlier}", "-n 8"])
    options = flags(rng, "--reverse", "user=a", "--level error", f"--to {later}")
    return await run(twin, f"read NAME --json {start} {options}")


@row("cute read", "cute export")
async def cute_current(twin: Twin, rng: Random) -> object:
    line = rng.choice(["read NAME --current --json", "export NAME --current"])
    return sorted(await run(twin, line))


@row("cute export")
async def cute_export(twin: Twin, rng: Random) -> object:
    return await run(twin, "export NAME")


@row("cute get")
async def cute_get(twin: Twin, rng: Random) -> object:
    key, _, _ = rng.choice(await get(twin, rng))
    return await run(twin, f"get NAME {key.decode()} --json")


@row("cute search")
async def cute_search(twin: Twin, rng: Random) -> object:
    terms = rng.choice(["user --eq a", "price --ge 2", "user=a or price=1", "level=error"])
    return await run(twin, f"search NAME {terms} --json {flags(rng, '--desc', '--max 5')}")


@row("cute count")
async def cute_count(twin: Twin, rng: Random) -> object:
    return await twin.cute(f"count NAME {flags(rng, '--by user', 'price=1')}")


# ---- HTTP


async def http_pages(twin: Twin, rng: Random, what: str, fields: dict[str, Any]) -> list[tuple]:
    """Send each page's request to another node."""
    found: list[tuple] = []
    fields = fields | {"limit": 6} | some(rng, order="desc")
    method, form = ("POST", "json") if "any" in fields else ("GET", "params")
    first, path = rng.randrange(3), f"/v1/streams/{twin.name}/{what}"
    while True:
        node = twin.nodes[(first + len(found)) % len(twin.nodes)]
        page = await node.call(method, path, status=200, **{form: fields})
        found += printed(page["records"])
        if page["cursor"] is None:
            return found
        fields["cursor"] = page["cursor"]


@row("GET /v1/streams/{stream}/search")
async def http_search(twin: Twin, rng: Random) -> object:
    fields = rng.choice([{"index": "user", "eq": "a"}, {"index": "user", "prefix": ""}])
    return await http_pages(twin, rng, "search", fields)


@row("POST /v1/streams/{stream}/search")
async def http_query(twin: Twin, rng: Random) -> object:
    items = [[{"index": "user", "eq": user}] for user in "ac"]
    return await http_pages(twin, rng, "search", {"any": items})


@row("GET /v1/streams/{stream}/keys/{key}", "GET /v1/streams/{stream}/keys")
async def http_key(twin: Twin, rng: Random) -> object:
    key = rng.choice(await get(twin, rng))[0].decode()
    path = f"/v1/streams/{twin.name}/keys{rng.choice(['/', '?key='])}{key}"
    return (await rng.choice(twin.nodes).call("GET", path, status=200))["value"]


@row("GET /v1/log")
async def http_log(twin: Twin, rng: Random) -> object:
    query = {"streams": twin.name, "limit": 10_000} | text_filters(rng)
    page = await rng.choice(twin.nodes).call("GET", "/v1/log", status=200, params=query)
    return printed(page["records"])


# ---- the other interfaces that take a stream's name

NOT_COMPARED = {
    "a topic's name is refused, since the call has or returns an offset": """
        commit_offset, committed_offset, groups, jobs, lease, offset_at, read_page, trim,
        dead_letters, dismiss, dismiss_all, resend, resend_all,
        cute group dead-letters, cute group dismiss, cute group resend,
        GET /v1/streams/{stream}/records, POST /v1/streams/{stream}/trim,
        GET /v1/streams/{stream}/dead-letters,
        POST /v1/streams/{stream}/resend, POST /v1/streams/{stream}/dismiss,
        GET /v1/groups/{group}/streams/{stream}/offset,
        PUT /v1/groups/{group}/streams/{stream}/offset,
        DELETE /v1/groups/{group}/streams/{stream}/offset,
        POST /v1/groups/{group}/streams/{stream}/lease,
        DELETE /v1/groups/{group}/streams/{stream}/lease,
        GET /v1/groups/{group}/streams/{stream}/jobs,
        POST /v1/groups/{group}/streams/{stream}/jobs""",
    "it writes records, which the rows then read": """
        produce, producer, transact, partition, idempotency_receipt,
        cute produce, cute import, cute ship, cute history copy,
        POST /v1/streams/{stream}/records, POST /v1/tx, POST /v1/logs, POST /v1/logs/lines,
        GET /v1/streams/{stream}/partitioner, POST /v1/streams/{stream}/partitioner,
        GET /v1/streams/{stream}/idempotency/{key}, GET /v1/streams/{stream}/idempotency""",
    "its result has no records": """
        create_stream, alter_stream, delete_stream, create_token,
        create_index, drop_index, index, indexes,
        cute stream create, cute stream alter, cute stream rm, cute token create, cute clients,
        cute index create, cute index ls, cute index rm,
        GET /v1/streams, GET /v1/streams/{stream}, PUT /v1/streams/{stream},
        PATCH /v1/streams/{stream}, DELETE /v1/streams/{stream}, POST /v1/streams/{stream}/preview,
        GET /v1/streams/{stream}/hints, GET /v1/indexes, GET /v1/streams/{stream}/indexes,
        GET /v1/streams/{stream}/indexes/{index}, PUT /v1/streams/{stream}/indexes/{index},
        DELETE /v1/streams/{stream}/indexes/{index},
        GET /v1/streams/{stream}/trims,
        GET /v1/groups, GET /v1/clients, POST /v1/tokens""",
    "it handles the stored form of each partition": """
        cute backup restore-stream, cute stream digest, cute stream trim,
        cute history expire, cute history ls, cute history verify, cute log dump, cute log export,
        PUT /v1/backup/restore, DELETE /v1/backup/restore,
        POST /v1/backup/restore/piece, POST /v1/backup/restore/publication""",
    "it returns the parts that `count` adds up": "GET /v1/streams/{stream}/counts",
    "it handles signals, and so needs a process: see the tests of `cute tail`": "cute tail",
}
"""The interfaces without a row, separated by commas, by the reason."""
