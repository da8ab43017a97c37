"""Reads of a topic's last records, and reads that continue at a page's cursor."""

from __future__ import annotations

from cute_logger.client import Gap, InvalidRequest

from ..compare import View, reader
from ..model import expect, require, rows_of
from ..run import flattened, listed


@reader
async def last_records_and_cursors(view: View) -> None:
    if not view.kept:
        return
    topic, log = view.random.choice([*view.kept]).topic, view.log
    partitions = view.run.model.topic(topic)
    pages = await listed(log.read_pages(topic, page_records=view.random.choice([7, 500])))
    whole = rows_of(flattened(pages))
    expect(f"records of {topic}", len(whole), sum(len(view.kept[each]) for each in partitions))
    count = view.random.randint(1, 30)
    expect(f"last {count} of {topic}", rows_of(await log.read(topic, -count)), whole[-count:])
    at = view.random.randrange(len(pages))
    try:
        rest = await listed(log.read_pages(topic, pages[at].cursor))
    except Gap as gap:
        may_lose = any(entry.may_be_compacted for each in partitions for entry in each.entries)
        require(may_lose and gap.facts["why"] == "compacted", f"a cursor of {topic} got {gap}")
    except InvalidRequest as refusal:
        is_early = len(partitions) > 1 and refusal.facts.get("reason") == "feature_level"
        require(is_early, f"a cursor of {topic} got {refusal}")
    else:
        expected = rows_of(flattened(pages[at + 1 :]))
        expect(f"{topic} after page {at}", rows_of(flattened(rest)), expected)
