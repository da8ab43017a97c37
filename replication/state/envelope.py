"""The envelope in which backup commands up to 0.7.0 copy a checkpoint of a later feature level.

Those commands decode the whole checkpoint, and refuse a level or a section that they do not know.
But they store the bytes that they got, accept any number of level rows, and ignore further items in
a row. So each section that they would refuse is sent as the last item of a level row that they
accept, in its own place. Later commands open the envelopes when they read a backup.

A node's own checkpoint has no envelopes, so that an older node still refuses its folder.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from ..levels import LETTER_MARKS
from .jobs.letter_marks import LetterMarkRows
from .sections import LEVEL_TAG, level_in, tag_of

RELEASED_LEVEL: Final = 8
"""The level of 0.7.0, the last release whose backup commands do not send their level."""
_LEVEL_WITHOUT_MARKS: Final = 7
"""The level of 0.4.0 to 0.6.0. The marks of dead letters are the only state that level 8 adds."""
_MARKS_TAG: Final = LetterMarkRows.__struct_config__.tag
_RELEASED_TAGS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 30, 31, 45, 50, _MARKS_TAG)
"""The sections that 0.7.0 reads, except the level row. This list never grows."""


class _Envelope(msgspec.Struct, frozen=True, array_like=True, tag=LEVEL_TAG):
    level: int
    """The level that an older command sees."""
    section: bytes | None = None
    """None in a plain level row."""


_decoder = msgspec.msgpack.Decoder(_Envelope)


def wrap(sections: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a checkpoint's sections as 0.7.0 can read them; unchanged up to its level.

    Without marks of dead letters, 0.4.0 to 0.6.0 can read them too.
    """
    level_row, shown_level = None, _LEVEL_WITHOUT_MARKS
    for section in sections:
        tag = tag_of(section)
        if tag == LEVEL_TAG and level_in([section]) > RELEASED_LEVEL:
            level_row = section
        if level_row is not None and tag == _MARKS_TAG and shown_level < LETTER_MARKS:
            shown_level = LETTER_MARKS  # below it, a restored cluster would ignore the marks
            yield msgspec.msgpack.encode(_Envelope(shown_level, level_row))
        if level_row is None or tag in _RELEASED_TAGS:
            yield section
        else:
            yield msgspec.msgpack.encode(_Envelope(shown_level, section))


def unwrap(section: bytes) -> bytes:
    """Return the section inside an envelope, and any other one unchanged."""
    if tag_of(section) != LEVEL_TAG:
        return section
    try:
        return _decoder.decode(section).section or section
    except msgspec.MsgspecError:
        return section  # its reader reports what is wrong with it
