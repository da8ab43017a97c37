"""The checks that the newest losses in history are those of the last restore, and all of them.

History shows a loss only where the copy has compared a partition since. One that the restored topic
lacks looks unchanged.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import OffsetTrimmed
from cute_logger.client.models.descriptions import StreamInfo
from cute_logger.common.partitions import partition_name, public_name

from ..admin.state_streams import is_compacted
from .catalog import Commit, HistoryError
from .selection import generation_changes, last_restore_time
from .source import last_record

COPY_ADVICE = "run `cute history copy` with --new-generation"


def heads_to_check(
    chains: Mapping[int, Sequence[Commit]], generations: Collection[int], *, is_target: bool
) -> dict[int, Commit]:
    """Return the newest commit of each partition that may have wanted records among its lost ones.

    Unless the stream `is_target` of the import, history alone is trusted where it shows the loss.
    """
    changes = {number: generation_changes(chain) for number, chain in chains.items()}
    restores = [pair for pairs in changes.values() for pair in pairs]
    since = last_restore_time(restores)
    # Partitions of a topic that was replaced before the last restore are no loss of that one.
    replaced_at = max(
        (new.copied_at for _, new in changes.get(0, ()) if not new.start and new.copied_at < since),
        default=0,
    )
    heads = {}
    for number, chain in chains.items():
        if generations:
            is_wanted = any(each.generation in generations for each in chain)
        else:
            is_wanted = any(each.copied_at >= replaced_at for each in chain)
        is_compared = any(new.copied_at >= since for _, new in changes[number])
        if is_wanted and (is_target or (len(chains) > 1 and not is_compared)):
            heads[number] = chain[-1]
    return heads


async def find_omission(
    client: AsyncClient, stream: str, partitions: Sequence[StreamInfo], heads: Mapping[int, Commit]
) -> str | None:
    """Return why history may not show all lost records, and what to do; None if it does."""
    if (needed := max(heads, default=-1) + 1) > len(partitions):
        verb, found = ("alter", len(partitions)) if partitions else ("create", "no such stream")
        advice = f"Run `cute stream {verb} {stream} --partitions {needed}`, and then {COPY_ADVICE}"
        if any(is_compacted(p) and p.log_start_offset < p.high_watermark for p in partitions):
            advice = (
                "A compacted stream with records gets no partitions, so import into a new topic,"
                f" with --generation {heads[needed - 1].generation} instead of --lost"
            )
        return (
            f"history has records of {partition_name(stream, needed - 1)}, so expected"
            f" {needed} partitions, got {found}. {advice}"
        )
    for number, head in heads.items():
        if await _has_diverged(client, partitions[number], head):
            name = public_name(partitions[number].name) if len(partitions) > 1 else stream
            return f"{name} has lost records since its last copy: {COPY_ADVICE}"
    return None


def check_loss_is_recent(
    stream: str, partitions: Sequence[StreamInfo], chains: Mapping[int, Sequence[Commit]]
) -> None:
    """Raise HistoryError if a restore that lost nothing has followed the newest loss.

    Each restore gives a stream a new id. That loss may have been imported before it, which only an
    import into a compacted stream notices.
    """
    if any(map(is_compacted, partitions)):
        return
    restores = [pair for chain in chains.values() for pair in generation_changes(chain)]
    found_in = {new.stream_id for _, new in restores}
    if found_in and found_in.isdisjoint([None, *(each.id for each in partitions)]):
        old, _ = max(restores, key=lambda pair: pair[1].copied_at)
        raise HistoryError(
            f"the newest loss of {stream} in history was found before the last restore. Unless the"
            " stream already has those records from an import, run this again with --generation"
            f" {old.generation}"
        )


async def _has_diverged(client: AsyncClient, info: StreamInfo, head: Commit) -> bool:
    if info.high_watermark < head.end:
        return True
    if head.last is not None:
        offset = head.last.offset
        with suppress(OffsetTrimmed):
            page = await client.read_page(public_name(info.name), offset, until=offset + 1)
            return any(last_record(each).digest != head.last.digest for each in page.records)
    return False
