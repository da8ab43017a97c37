"""A `sitecustomize` that turns this build into a later release: see `support.builds`."""

from typing import Annotated

import msgspec

from cute_logger.replication import levels

levels.NEWEST_LEVEL += 1
levels.Level = Annotated[int, msgspec.Meta(ge=levels.FIRST_LEVEL, le=levels.NEWEST_LEVEL)]

from cute_logger.replication.state import sections  # noqa: E402  # it copies `Level`

SECTION = msgspec.msgpack.encode([250, "newer section"])
_write, _decode = sections.Snapshot.sections_in_pieces, sections.decode_section


def sections_in_pieces(snapshot, logs):
    yield from _write(snapshot, logs)
    if snapshot._level == levels.NEWEST_LEVEL:
        yield SECTION


def decode_section(packed):
    """Pass the new section on as one that changes nothing."""
    if packed != SECTION:
        return _decode(packed)
    return sections.AbandonedRows([])


sections.Snapshot.sections_in_pieces = sections_in_pieces
sections.decode_section = decode_section
