"""Merging the pushed pages that are queued in a subscription."""

from __future__ import annotations

from cute_logger.client.protocol import frames
from cute_logger.client.protocol.batches import Cut, decode_batches
from cute_logger.client.transport.links.framed import Subscription
from cute_logger.node.frames.codec import PageHead, encode_page
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.batches.record import Record, encode_records


def pushed(offset: int, base_offset: int, next_offset: int) -> frames.Frame:
    """Return a page from `offset` on, with one batch of the offsets [base_offset, next_offset)."""
    count = next_offset - base_offset
    body = encode_records([Record(b"x")] * count)
    batch = build_batch(body, count=count, base_offset=base_offset, timestamp=1, max_timestamp=1)
    head = PageHead(offset, next_offset, 0, next_offset, 0, "n1", "n1", 1, next_offset, "id", 1)
    return frames.Frame(1, frames.PAGE, encode_page(head, [batch.data]))


async def test_page_whose_batch_repeats_earlier_records_is_not_joined() -> None:
    subscription = Subscription(None, "n1", 1)
    for page in (pushed(0, 0, 2), pushed(2, 2, 3), pushed(3, 0, 5), pushed(5, 5, 6)):
        subscription.on_frame(page)
    found = []
    while subscription.has_page:
        head, batches = await subscription.page(60)
        records, _ = decode_batches(batches, Cut(head.offset, head.next_offset, None, 1 << 20))
        found.append(([record.offset for record in records], head.index))
    assert found == [([0, 1, 2], 3), ([3, 4, 5], 6)]
