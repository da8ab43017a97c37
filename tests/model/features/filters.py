"""Filters by fields, and counts."""

from __future__ import annotations

import json
import math
import operator
from collections import Counter
from decimal import Decimal
from typing import Any

from ..compare import View, reader
from ..contents import EPOCH_MS, SPAN_MS
from ..model import Partition, Row, expect, rows_of, short
from ..run import listed
from .indexes import (
    TEXT,
    Value,
    equal_values,
    numbers_in,
    scalar_of,
    some_value,
    value_of,
    values_of,
)

DIRECT = {
    "id": "value:/id",
    "/tags/*": "value:/tags/*",
    "header:h": "header:h",
    "header:tags[]": "header:tags[]",
}
"""The field names that a filter can use without an index."""
COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}
Term = tuple[str, str, list[Value]]
"""A name, an operator, and the values after it."""


def _is_text(value: Value) -> bool:
    """Return whether the value can be written in a filter: text must be short, valid UTF-8."""
    return value[0] != TEXT or (len(value[1]) < 100 and _decodes(value[1]))


def _decodes(text: bytes) -> bool:
    return text.decode(errors="replace").encode() == text


def _holds(found: list[Value], sign: str, values: list[Value]) -> bool:
    if (compare := COMPARISONS.get(sign.removeprefix("~"))) is not None:
        return any(compare(each, values[0][1]) for each in numbers_in(found))
    return bool({*found} & equal_values(values)) == (sign == "=")


def _some_groups(view: View, partition: Partition, sources: dict[str, str]) -> list[list[Term]]:
    random = view.random

    def term() -> Term:
        name = random.choice(sorted(sources))
        values = [some_value(view.run, partition, sources[name]) for _ in range(2)]
        if random.random() < 0.3:
            numbers = [each for each in numbers_in(values) if abs(each) < math.inf]
            bounds = [each for each in numbers if type(each) is not Decimal]  # too long to write
            sign = random.choice(["", "~"]) + random.choice([*COMPARISONS])
            return name, sign, [value_of(bounds[0] if bounds else 1)]
        sign = "!=" if random.random() < 0.4 else "="
        return name, sign, [*filter(_is_text, values)] or [value_of("x")]

    return [[term() for _ in range(random.randint(1, 2))] for _ in range(random.randint(1, 2))]


def _text_of(groups: list[list[Term]]) -> str:
    def word(name: str, sign: str, values: list[Value]) -> str:
        spelled = ",".join(json.dumps(scalar_of(each, "value:")) for each in values)
        return f"{name}{sign}{spelled}"

    return " or ".join(" ".join(word(*term) for term in group) for group in groups)


@reader
async def by_fields(view: View) -> None:
    for partition, kept in view.kept.items():
        await _check(view, partition, [entry.row for entry in kept])


@reader
async def type_mismatches(view: View) -> None:
    """A count offers another term exactly if that term would have another result."""
    model = view.run.model
    for partition, kept in view.kept.items():
        on = view.random.choice(["value:/id", "value:/tags/*"])
        found = [values_of(model, on, entry.row) for entry in kept]
        if None in found:
            continue
        sign, text, number = view.random.choice(["=", "!="]), [value_of("503")], [value_of(503)]
        differing = [
            entry.row
            for entry, each in zip(kept, found, strict=True)
            if _holds(each, sign, text) != _holds(each, sign, number)
        ]
        where = _text_of([[(on, sign, text)]])
        offered = await _offered_terms(view, partition, where)
        if not offered and sign == "=" and (on, "bloom") in partition.indexes.values():
            continue  # segments that a Bloom filter skips are only sampled
        if not offered and sign == "=" and not any(b"503" in (r.value or b"") for r in differing):
            continue  # the search for the text's bytes skips a number without them, as in msgpack
        expected = [_text_of([[(on, sign, number)]])] if differing else []
        expect(f"terms offered for {where} in {partition.name}", offered, expected)
        view.run.counts["type mismatches"] += len(offered)


async def _offered_terms(view: View, partition: Partition, where: str) -> list[str]:
    url, params = f"{view.url}/v1/streams/{partition.name}/counts", {"where": where}
    offered = set()
    while True:
        async with view.run.http.get(url, params=params, raise_for_status=True) as response:
            page = await response.json()
        offered.update(report["instead"] for report in page.get("type_mismatches", ()))
        if page["cursor"] is None:
            return sorted(offered - {None})
        params["cursor"] = page["cursor"]


async def _check(view: View, partition: Partition, rows: list[Row]) -> None:
    model, random, name = view.run.model, view.random, partition.name
    indexes = model.topic(name.partition("@")[0])[0].indexes | partition.indexes
    sources = DIRECT | {index: on for index, (on, _) in indexes.items()}
    groups = _some_groups(view, partition, sources)
    options: dict[str, Any] = {"where": _text_of(groups)}
    if random.random() < 0.3:
        options["to_time"] = EPOCH_MS + random.randrange(SPAN_MS)
        rows = [row for row in rows if row.timestamp < options["to_time"]]

    def matches(row: Row) -> bool | None:
        """Return whether the row matches; None if the manual does not specify that."""
        found = {n: values_of(model, sources[n], row) for group in groups for n, _, _ in group}
        if None in found.values():
            return None
        return any(
            all(_holds(found[n], sign, values) for n, sign, values in group) for group in groups
        )

    order, step = random.choice([("asc", 1), ("desc", -1)])
    what, size = f"{name}, {short(options)} {order}", random.choice([7, 5_000])
    read = rows_of(
        await listed(view.log.read_iter(name, order=order, page_records=size, **options))
    )
    offsets, verdicts = {row.offset for row in read}, [(row, matches(row)) for row in rows]
    wanted = [row for row, is_in in verdicts if is_in or (is_in is None and row.offset in offsets)]
    expect(f"read of {what}", read, wanted[::step])
    result = await view.log.query(name, order=order, **options)
    expect(f"query of {what}", rows_of(result.records), wanted[::step])
    alone = f"{name}@0" if "@" not in name else name
    found = await view.log.read_log(alone, order=order, on_gap="skip", **options)
    expect(f"{what} in the global order", rows_of(found), wanted[::step])
    view.run.counts["records found by fields"] += len(found)

    step_ms = random.choice([1, SPAN_MS // 7])
    counts = await view.log.count(f"{alone},{alone}", step=step_ms, by="id", **options)
    expected = Counter(
        (row.timestamp // step_ms * step_ms, value)
        for row in wanted
        for value in values_of(model, "value:/id", row) or [None]
    )
    counted = {(t, None if lacks else value_of(v)): n for t, v, n, lacks in counts.entries}
    expect(f"counts of {what}", counted, dict(expected))
