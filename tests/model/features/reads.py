"""Reads of one stream: by offset, time and key, backwards, and as a subscription."""

from __future__ import annotations

import base64
import json
from contextlib import aclosing
from typing import Any

import msgpack

from cute_logger.client import UnknownKey

from ..compare import View, reader
from ..contents import EPOCH_MS, SPAN_MS
from ..model import Difference, Entry, Row, expect, require, rows_of
from ..run import listed


def rows(entries: list[Entry], start: int = 0, end: float = float("inf")) -> list[Row]:
    return [entry.row for entry in entries if start <= entry.row.offset < end]


def row_from(fields: dict[str, Any]) -> Row:
    """Convert a record of an HTTP response or an export to a `Row`."""

    def data(name: str) -> bytes | None:
        if f"{name}_b64" in fields:
            return base64.b64decode(fields[f"{name}_b64"])
        return found.encode() if isinstance(found := fields.get(name), str) else found

    pairs = tuple(
        (name, base64.b64decode(value["b64"]) if isinstance(value, dict) else value)
        for name, value in fields.get("header_list") or fields["headers"].items()
    )
    return Row(fields["offset"], data("key"), data("value"), pairs, fields["timestamp"])


@reader
async def ranges(view: View) -> None:
    for partition, kept in view.kept.items():
        start = view.random.randint(view.starts[partition], partition.end)
        stop = view.random.randint(start, partition.end)
        for order, step in (("asc", 1), ("desc", -1)):
            size = view.random.choice([7, 5_000])
            found = view.log.read_iter(partition.name, start, stop, order=order, page_records=size)
            what = f"{partition.name} [{start}, {stop}) {order}"
            expect(what, rows_of(await listed(found)), rows(kept, start, stop)[::step])
        found = view.log.read_iter(partition.name, order="desc")
        expect(f"{partition.name} backwards", rows_of(await listed(found)), rows(kept)[::-1])


@reader
async def pages_over_http(view: View) -> None:
    for partition, kept in view.kept.items():
        form, decode = view.random.choice([("json", json.loads), ("msgpack", msgpack.unpackb)])
        offset, found = view.starts[partition], []
        while offset < partition.end:
            async with view.run.http.get(
                f"{view.url}/v1/streams/{partition.name}/records",
                params={"offset": offset, "limit": 50},
                headers={"Accept": f"application/{form}"},
            ) as response:
                if response.status != 200:
                    raise Difference(f"{partition.name} from {offset}: {await response.text()}")
                page = decode(await response.read())
            found += map(row_from, page["records"])
            offset = page["next_offset"]
        expect(f"{partition.name} as {form}", found, rows(kept))


@reader
async def by_time(view: View) -> None:
    for partition, kept in view.kept.items():
        times = [EPOCH_MS + view.random.randrange(SPAN_MS), *(row.timestamp for row in rows(kept))]
        time = view.random.choice(times) + view.random.choice([0, 1])
        first = next((row.offset for row in rows(kept) if row.timestamp >= time), partition.end)
        what = f"{partition.name} from the time {time}"
        expect(f"offset of {what}", await view.log.offset_at(partition.name, time), first)
        found = await view.log.read(partition.name, timestamp=time, limit=5)
        expect(what, rows_of(found), rows(kept, first)[:5])


@reader
async def between_times(view: View) -> None:
    for partition, kept in view.kept.items():
        times = [EPOCH_MS + view.random.randrange(SPAN_MS), *(row.timestamp for row in rows(kept))]
        since, until = sorted(view.random.choices(times, k=2))
        since, until = view.random.choice([(since, until), (since, None), (None, until)])
        key = view.random.choice([None, view.random.choice(view.run.contents.keys)])
        order, step = view.random.choice([("asc", 1), ("desc", -1)])
        wanted = [
            row
            for row in rows(kept)
            if (since or 0) <= row.timestamp and (until is None or row.timestamp < until)
            if key in (None, row.key)
        ]
        options = {"from_time": since, "to_time": until, "key": key, "order": order}
        size = view.random.choice([7, 5_000])
        found = await listed(view.log.read_iter(partition.name, page_records=size, **options))
        what = f"{partition.name} in the times [{since}, {until}), key {key!r:.40} {order}"
        expect(what, rows_of(found), wanted[::step])


@reader
async def until_time(view: View) -> None:
    for partition, kept in view.kept.items():
        until = EPOCH_MS + view.random.randrange(SPAN_MS)
        wanted = [row for row in rows(kept) if row.timestamp < until]
        order, step = view.random.choice([("asc", 1), ("desc", -1)])
        what, options = f"{partition.name} until {until} {order}", {"order": order}
        found = await listed(view.log.read_iter(partition.name, stop=str(until), **options))
        expect(what, rows_of(found), wanted[::step])
        alone = partition.name if partition.in_topic else f"{partition.name}@0"
        found = await view.log.read_log(alone, until=str(until), on_gap="skip", **options)
        expect(f"{what} in the global order", rows_of(found), wanted[::step])


@reader
async def trimmed_ranges(view: View) -> None:
    """A count is refused exactly if it starts before `trimmed_until`, which follows a record."""
    for partition in view.kept:
        until = (await view.log.stream(partition.name)).trimmed_until
        if not until:
            continue
        newest = max(entry.row.timestamp for entry in partition.entries[: view.starts[partition]])
        require(until <= newest + 1, f"{partition.name} is trimmed until {until}, not {newest}")
        for since, status in (until - 1, 410), (until, 200):
            url = f"{view.url}/v1/streams/{partition.name}/counts?from_time={since}"
            async with view.run.http.get(url) as response:
                expect(f"status of a count of {partition.name}", response.status, status)


@reader
async def by_key(view: View) -> None:
    for partition, kept in view.kept.items():
        for key in view.random.sample(view.run.contents.keys, 2):
            own = [row for row in rows(kept) if row.key == key]
            order, step = view.random.choice([("asc", 1), ("desc", -1)])
            found = await listed(view.log.read_iter(partition.name, key=key, order=order))
            expect(f"{partition.name}, key {key!r:.40} {order}", rows_of(found), own[::step])
            if not key:  # `get` refuses it
                continue
            as_of = view.random.choice([None, *(row.offset for row in rows(kept)[::10])])
            newest = [row for row in own if as_of is None or row.offset <= as_of][-1:]
            try:
                found = [await view.log.get(partition.name, key, as_of=as_of)]
            except UnknownKey:
                found = []
            what = f"{partition.name}, newest of {key!r:.40} as of {as_of}"
            expect(what, rows_of(found), [row for row in newest if row.value is not None])


def _ends_for_certain(view: View) -> list:
    """Return the partitions whose last record cannot be removed, so a subscriber can stop at it."""
    return [
        (partition, kept)
        for partition, kept in view.kept.items()
        if kept and partition.is_certain(kept[-1]) and partition.retention("ms") < 0
    ]


@reader
async def tail(view: View) -> None:
    for partition, kept in _ends_for_certain(view):
        start, found = view.random.randint(view.starts[partition], kept[-1].row.offset), []
        async with aclosing(view.log.tail(partition.name, start)) as records:
            async for record in records:
                found.append(record)
                if record.offset >= kept[-1].row.offset:
                    break
        expect(f"tail of {partition.name} from {start}", rows_of(found), rows(kept, start))


@reader
async def server_sent_events(view: View) -> None:
    for partition, kept in _ends_for_certain(view):
        found, event, start = [], b"", view.starts[partition]
        resumed = {"Last-Event-ID": str(start - 1) if start else "00"}
        offset, headers = view.random.choice([(start, {}), (-1, resumed)])
        async with view.run.http.get(
            f"{view.url}/v1/streams/{partition.name}/records",
            params={"offset": offset},
            headers={"Accept": "text/event-stream"} | headers,
            read_bufsize=1 << 20,
        ) as response:
            async for line in response.content:
                name, _, text = line.rstrip(b"\n").partition(b": ")
                event = text if name == b"event" else event
                if name == b"data" and event == b"record":
                    found.append(row_from(json.loads(text)))
                    if found[-1].offset >= kept[-1].row.offset:
                        break
        expect(f"events of {partition.name}", found, rows(kept))
