"""Searches for text, and searches of all partitions of a topic."""

from __future__ import annotations

from contextlib import aclosing
from typing import Any

from cute_logger.client import Gap, Record, UnknownKey
from support.text_search import contains, readings

from ..compare import View, reader
from ..contents import EPOCH_MS, SPAN_MS
from ..model import Row, expect, require, rows_of, short
from ..run import listed
from .exports import may_be_in_doubt
from .indexes import items_of, matches, some_query


def _some_text(view: View, rows: list[Row]) -> dict[str, Any]:
    """Return search options for a random substring of a value or key; keys must not be searched."""
    random = view.random
    sources = [each for row in rows[-80:] for each in (row.value, row.key) if each]
    text = readings(random.choice(sources or [b"none"]))[-1]
    start = random.randrange(len(text))
    part = text[start : start + random.choice([1, 3, 10, 100])].encode(errors="ignore").decode()
    ignore_case = random.random() < 0.5
    name = "excludes" if part and random.random() < 0.3 else "contains"
    part = part.upper() if ignore_case else part
    if name == "excludes" and random.random() < 0.5:
        return {name: [part, str(random.randrange(10))], "ignore_case": ignore_case}
    return {name: part, "ignore_case": ignore_case}


def _having(rows: list[Row], options: dict[str, Any]) -> list[Row]:
    is_wanted, ignore_case = "contains" in options, options["ignore_case"]
    given = options["contains" if is_wanted else "excludes"]
    texts = [given] if isinstance(given, str) else given

    def has_any(row: Row) -> bool:
        return any(contains(row.value, text, ignore_case=ignore_case) for text in texts)

    return [row for row in rows if has_any(row) == is_wanted]


@reader
async def by_text(view: View) -> None:
    for partition, kept in view.kept.items():
        name, rows = partition.name, [entry.row for entry in kept]
        options = _some_text(view, rows)
        wanted, what = _having(rows, options), f"{name}, {short(options)}"
        order, step = view.random.choice([("asc", 1), ("desc", -1)])
        pattern = view.log.read_log(name, order=order, on_gap="skip", **options)
        found = [each for each in await pattern if each.stream == name]
        expect(f"{what} in the global order {order}", rows_of(found), wanted[::step])
        if wanted and partition.is_certain(kept[rows.index(wanted[0])]):
            async with aclosing(view.log.tail(name, on_gap="skip", **options)) as records:
                if partition.retention("ms") < 0:
                    expect(f"tail of {what}", rows_of([await anext(records)]), wanted[:1])
        if view.random.random() < 0.3:
            options["from_time"] = EPOCH_MS + view.random.randrange(SPAN_MS)
            wanted = [row for row in wanted if row.timestamp >= options["from_time"]]
        result = await view.log.query(name, order=order, **options)
        expect(f"query of {what} {order}", rows_of(result.records), wanted[::step])
        key = view.random.choice([None, None, *(row.key for row in wanted[:1])])
        size = view.random.choice([7, 5_000])
        pages = view.log.read_iter(name, key=key, order=order, page_records=size, **options)
        wanted = [row for row in wanted if key in (None, row.key)]
        expect(f"{what}, key {key!r:.40} {order}", rows_of(await listed(pages)), wanted[::step])
        view.run.counts["records found by text"] += len(found)


@reader
async def all_partitions(view: View) -> None:
    model = view.run.model
    for first in (each for each in view.kept if not each.number):
        rows = {each.name: [e.row for e in view.kept[each]] for each in model.topic(first.topic)}
        query = some_query(view.run, first) if first.indexes else [[]]
        options = view.random.choice([{}, _some_text(view, rows[first.name])])
        items, limit = items_of(query, first), view.random.choice([7, 500])
        partition = view.random.choice([None, "all"]) if first.in_topic else "all"
        pages = view.log.query_pages(
            first.topic, items, partition=partition, limit=limit, **options
        )
        records = [record for page in await listed(pages) for record in page.records]
        for name, own in rows.items():
            own = _having(own, options) if options else own
            verdicts = {row.offset: matches(model, first, query, row) for row in own}
            found = rows_of([each for each in records if (each.stream or first.topic) == name])
            found = [row for row in found if verdicts.get(row.offset, 0) is not None]
            what = f"{name} in a query of its topic, {short(items)} {short(options)}"
            expect(what, found, [row for row in own if verdicts[row.offset]])
        _check_commit_order(first.topic, records)
        await _check_newest(view, first.topic, rows)


def _check_commit_order(topic: str, records: list[Record]) -> None:
    """Check the order of a topic's matches, unless the feature level keeps nodes from merging."""
    if all(each.index is not None for each in records):
        indexes = [each.index for each in records]
        expect(f"Raft indexes in a query of {topic}", indexes, sorted(indexes))


async def _check_newest(view: View, topic: str, rows: dict[str, list[Row]]) -> None:
    key = view.random.choice([each for each in view.run.contents.keys if each])
    last = {name: row for name, own in rows.items() for row in own if row.key == key}
    entries = {each.name: each.entries for each in view.run.model.topic(topic)}
    writes = {name: entries[name][row.offset].write for name, row in last.items()}
    # The model has no order between the partitions of one write.
    newest = [(name, row) for name, row in last.items() if writes[name] == max(writes.values())]
    what = f"newest of {key!r:.40} in all of {topic}"
    try:
        record = await view.log.get(topic, key, partition="all")
    except UnknownKey:
        require(not newest or any(row.value is None for _, row in newest), f"{what} was not found")
    except Gap:
        partitions = view.run.model.topic(topic)
        holders = [each for each in partitions if each.name in dict(newest)]
        is_in_doubt = any(may_be_in_doubt(partitions, each, key) for each in holders)
        require(is_in_doubt, f"{what} is in doubt")
    else:
        found = (record.stream, *rows_of([record]))
        require(found in newest, f"{what}: expected one of {short(newest)}, got {short(found)}")
