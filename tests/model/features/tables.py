"""Live tables: loaded at any node, and following a topic through changes."""

from __future__ import annotations

from ..compare import View, reader
from ..model import Content, expect, rows_of
from ..run import DEADLINE_S, Run, operation
from .exports import check_current
from .streams import delete


@reader
async def loaded_table(view: View) -> None:
    if not view.kept:
        return
    partitions = view.run.model.topic(view.random.choice([*view.kept]).topic)
    by_name = {each.name: each for each in partitions}
    async with view.log.table(partitions[0].topic) as table:
        records = table.copy()
    found = {}
    for key, record in records.items():
        found[key] = by_name.get(record.stream, partitions[0]).entries[record.offset]
        expect(f"{key!r} in {table!r}", rows_of([record]), [found[key].row])
    check_current(partitions, found)


@operation(weight=0.5)
async def follow_with_a_table(run: Run) -> None:
    """Move and delete keys between partitions, and recreate the topic under a running table."""
    topic = f"table-{len(run.model.history)}"
    await run.create(topic, {}, partitions=3)
    async with run.log.table(topic) as table:
        for _ in range(2):
            values = {}
            for number, partition in enumerate(run.random.choices(run.model.topic(topic), k=6)):
                key = b"c%d" % run.random.randrange(4)
                values[key] = run.random.choice([b"%d" % number, b"", None])
                await run.append(partition, [Content(key, values[key])])
            await table.catch_up(timeout=DEADLINE_S)
            expected = {key: value for key, value in values.items() if value is not None}
            expect("the table", {key: each.value for key, each in table.items()}, expected)
            await delete(run, topic)
            await run.create(topic, {}, partitions=2)
    await delete(run, topic)
