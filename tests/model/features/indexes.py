"""Secondary indexes, searches and queries."""

from __future__ import annotations

import json
import math
from contextlib import suppress
from random import Random
from typing import Any

from cute_logger.client import InvalidRequest, UnknownIndex

from ..compare import View, reader
from ..contents import EPOCH_MS, SPAN_MS
from ..model import Difference, Entry, Model, Partition, Row, expect, rows_of, short
from ..run import Run, listed, operation

SOURCES = ["key", "header:h", "header:tags[]", "value:/id", "value:/tags/*"]
SORTED_BYTES = 470
"""An index orders strings exactly only if they are shorter than this many bytes."""
NULL, FALSE, TRUE, NUMBER, TEXT = range(5)
Value = tuple[int, Any]
"""An indexed value: its type's rank, and a number or bytes. Values sort as the manual specifies."""
Query = list[list[tuple[str, list[Value]]]]


def value_of(scalar: Any) -> Value:
    if isinstance(scalar, str | bytes):
        return TEXT, scalar.encode() if isinstance(scalar, str) else scalar
    if scalar is None or isinstance(scalar, bool):
        return {None: NULL, False: FALSE, True: TRUE}[scalar], 0
    return NUMBER, scalar


def scalar_of(value: Value, on: str) -> Any:
    rank, exact = value
    if rank == TEXT:
        return exact if on == "key" else exact.decode()
    return exact if rank == NUMBER else {NULL: None, FALSE: False, TRUE: True}[rank]


def term_of(value: Value, on: str) -> Any:
    """Return the argument of `search` or `NoMatch` that means exactly this value."""
    scalar = scalar_of(value, on)
    return json.dumps(scalar) if on.startswith("value:") and value[0] == TEXT else scalar


def equal_values(values: list[Value]) -> set[Value]:
    """Return the values that a term matches: a scalar other than text also matches its text."""
    spelled = (json.dumps(scalar_of(each, "value:")) for each in values if each[0] != TEXT)
    return {*values, *map(value_of, spelled)}


def numbers_in(values: list[Value]) -> list[Any]:
    """Return the numbers among the values, and those that the texts spell."""
    numbers = []
    for rank, text in values:
        if rank == TEXT and len(text) <= 400 and {*text} <= {*b"0123456789+-.eE"}:
            with suppress(ValueError):
                numbers.append(int(text) if text.lstrip(b"+-").isdigit() else float(text))
    finite = [number for number in numbers if abs(number) < math.inf]
    return finite + [exact for rank, exact in values if rank == NUMBER]


def values_of(model: Model, on: str, row: Row) -> list[Value] | None:
    """Return the values that an index on `on` has for a record; None if the manual does not say."""
    if on == "key":
        return [] if row.key is None else [value_of(row.key)]
    if on.startswith("value:"):
        document = model.documents.get(row.value)
        scalars = [] if document is None else document.tags if "*" in on else [document.id]
        return [value_of(scalar) for scalar in scalars]
    if on == "header:h":
        last = [value for name, value in row.pairs if name == "h"][-1:]
        return [value_of(each) for each in last] if all(type(e) is str for e in last) else None
    found = []
    for name, value in row.pairs:
        if name in ("tags", "tags[]"):
            elements = _elements(value)
            if elements is None or name != "tags":
                return None
            found += elements
    return found


def _elements(header: str | bytes | None) -> list[Value] | None:
    if not isinstance(header, str):
        return None
    try:
        elements = json.loads(header) if header.startswith("[") else [header]
        return [(TEXT, element.encode()) for element in elements]
    except ValueError, RecursionError, AttributeError:
        return None


def some_value(run: Run, partition: Partition, on: str) -> Value:
    """Choose a value that an existing record has, or else one that a record could have."""
    recent = partition.entries[-60:]
    had = [value for entry in recent for value in values_of(run.model, on, entry.row) or ()]
    if had and run.random.random() < 0.85:
        return run.random.choice(had)
    if on.startswith("value:"):
        return value_of(run.random.choice(run.contents.scalars))
    return value_of(run.random.choice(run.contents.keys if on == "key" else ["x", "", "ü"]))


def some_query(run: Run, partition: Partition) -> Query:
    def term() -> tuple[str, list[Value]]:
        name = run.random.choice(sorted(partition.indexes))
        on = partition.indexes[name][0]
        return name, [some_value(run, partition, on) for _ in range(run.random.randint(1, 2))]

    return [
        [term() for _ in range(run.random.randint(1, 2))] for _ in range(run.random.randint(1, 2))
    ]


def items_of(query: Query, partition: Partition) -> list:
    """Return the query in the form that the client accepts."""
    return [
        [
            (name, [scalar_of(each, partition.indexes[name][0]) for each in values])
            for name, values in item
        ]
        for item in query
    ]


def matches(model: Model, partition: Partition, query: Query, row: Row) -> bool | None:
    """Return whether the record matches the query; None if the manual does not specify that."""
    found = {
        name: values_of(model, partition.indexes[name][0], row) for i in query for name, _ in i
    }
    if None in found.values():
        return None
    return any(
        all(set(found[name]) & equal_values(values) for name, values in item) for item in query
    )


@operation(weight=5, is_retried=True)
async def create_index(run: Run) -> None:
    """Create an index, or redefine one."""
    partition = await run.partition()
    name, on = run.random.choice("abcde"), run.random.choice(SOURCES)
    kind = run.random.choice(["btree", "btree", "bloom"])
    run.note(f"{name} {kind} on {on}")
    await run.log.create_index(partition.name, name, on, kind=kind, replace=True)
    partition.indexes[name] = (on, kind)


@operation(weight=0.5)
async def drop_index(run: Run) -> None:
    partition = await indexed_partition(run)
    name = run.random.choice(sorted(partition.indexes))
    with suppress(UnknownIndex):  # a retry of a request that succeeded
        await run.log.drop_index(partition.name, name)
    del partition.indexes[name]


async def indexed_partition(run: Run) -> Partition:
    if not any(partition.indexes for partition in run.model.partitions):
        await create_index(run)
    return await run.partition(lambda partition: partition.indexes)


@reader
async def index_list(view: View) -> None:
    for partition in view.kept:
        found = {each.name: (each.on, each.kind) for each in await view.log.indexes(partition.name)}
        expect(f"indexes of {partition.name}", found, partition.indexes)


@reader
async def searches(view: View) -> None:
    for partition, kept in view.kept.items():
        for name, (on, kind) in partition.indexes.items():
            first, second = (some_value(view.run, partition, on) for _ in range(2))
            if first[0] != NULL:  # `search` cannot ask for null
                await _search(view, partition, kept, name, {"eq": first})
            if kind == "btree" and first[0] >= NUMBER:
                bounds = _bounds(view.random, first, second, on)
                await _search(view, partition, kept, name, bounds)


def _bounds(random: Random, first: Value, second: Value, on: str) -> dict[str, Value]:
    choices = [{"ge": first}, {"lt": first}]
    if first[0] == second[0] and first != second:
        choices.append({"ge": min(first, second), "lt": max(first, second)})
    if first[0] == TEXT and (text := scalar_of(first, on)):
        choices.append({"prefix": value_of(text[: random.choice([1, len(text)])])})
    return random.choice(choices)


def _is_within(value: Value, bounds: dict[str, Value]) -> bool:
    if "eq" in bounds:
        return value in equal_values([bounds["eq"]])
    tests = {
        "ge": lambda bound: value >= bound,
        "lt": lambda bound: value < bound,
        "prefix": lambda bound: value[1].startswith(bound[1]),
    }
    return all(value[0] == bound[0] and tests[name](bound) for name, bound in bounds.items())


async def _search(
    view: View, partition: Partition, kept: list[Entry], name: str, bounds: dict[str, Value]
) -> None:
    on, is_desc = partition.indexes[name][0], view.random.random() < 0.5
    hits, unspecified, texts = [], set(), []
    for entry in kept:
        values = values_of(view.run.model, on, entry.row)
        if values is None:
            unspecified.add(entry.row.offset)
        elif within := [value for value in values if _is_within(value, bounds)]:
            first = bounds.get("eq") or (max(within) if is_desc else min(within))
            hits.append((first, entry.row))
        texts += [value for value in values or () if value[0] == TEXT]
    expected = [row for _, row in sorted(hits, reverse=is_desc)]
    terms = {
        bound: scalar_of(value, on) if bound == "prefix" else term_of(value, on)
        for bound, value in bounds.items()
    }
    order, limit = "desc" if is_desc else "asc", view.random.choice([3, 500])
    search = view.log.search(partition.name, name, order=order, limit=limit, **terms)
    if "eq" not in bounds and any(_is_within((NUMBER, each), bounds) for each in numbers_in(texts)):
        with suppress(InvalidRequest):
            await listed(search)
            raise Difference(f"a search of {partition.name}, {short(terms)}, missed a text")
        return
    records = await listed(search)
    found = [row for row in rows_of(records) if row.offset not in unspecified]
    if any(rank == TEXT and len(exact) >= SORTED_BYTES for (rank, exact), _ in hits):
        found, expected = sorted(found), sorted(expected)
    expect(f"search of {partition.name} on {on}, {short(terms)} {order}", found, expected)
    view.run.counts["records found by searches"] += len(found)


@reader
async def queries(view: View) -> None:
    for partition, kept in view.kept.items():
        if not partition.indexes:
            continue
        query, options = some_query(view.run, partition), {}
        rows = [entry.row for entry in kept]
        if view.random.random() < 0.3:
            options["after"] = view.random.randint(view.starts[partition] - 1, partition.end - 1)
            rows = [row for row in rows if row.offset > options["after"]]
        if view.random.random() < 0.3:
            options["from_time"] = EPOCH_MS + view.random.randrange(SPAN_MS)
            options["to_time"] = EPOCH_MS + SPAN_MS
            rows = [
                row for row in rows if options["from_time"] <= row.timestamp < options["to_time"]
            ]
        order, step = view.random.choice([("asc", 1), ("desc", -1)])
        items = items_of(query, partition)
        result = await view.log.query(partition.name, *items, order=order, **options)
        verdicts = {row.offset: matches(view.run.model, partition, query, row) for row in rows}
        found = [row for row in rows_of(result.records) if verdicts.get(row.offset, 0) is not None]
        expected = [row for row in rows if verdicts[row.offset]][::step]
        expect(f"query of {partition.name}, {short(items)} {options} {order}", found, expected)
