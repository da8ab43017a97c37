"""The envelope in which backup commands up to 0.7.0 copy a checkpoint of a later feature level.

Those commands decode the whole checkpoint, and refuse a level or a section that they do not know.
But they store the bytes that they got, accept any number of level rows, and ignore further items in
a row. So each section that they would refuse is sent as the last item of a level row that they
accept, in its own place. Later commands open the envelopes when they read a backup.
`engine/replay_markers.py` keeps the older commands from replaying the archive by the wrong rules.

A node's own checkpoint has no envelopes, so that an older node still refuses its folder.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from .machine import StateMachine
from .producers import EXPIRY_STEP
from .sections import LEVEL_TAG, tag_of

RELEASED_LEVEL: Final = 8
"""The level of 0.7.0, the last release whose backup commands do not send their level."""
_RELEASED_TAGS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 10, 11, 30, 31, 45, 50, 52)
"""The sections that 0.7.0 reads, except the level row. This list never grows."""


class _Envelope(msgspec.Struct, frozen=True, array_like=True, tag=LEVEL_TAG):
    level: int
    """The level that an older command sees."""
    section: bytes | None = None
    """None in a plain level row."""


_decoder = msgspec.msgpack.Decoder(_Envelope)


def level_to_show(machine: StateMachine) -> int:
    """Return the level at which released commands are to see this state.

    Releases 0.4.0 to 0.6.0 accept only level 7. It serves 0.7.0 as well, unless a restore would
    then ignore marks of dead letters, or expire more producers at once than the cluster does.
    """
    producers = len(machine.producers) + machine.producers.pair_count
    needs_level_8 = machine.letter_marks or producers >= EXPIRY_STEP
    return RELEASED_LEVEL if needs_level_8 else RELEASED_LEVEL - 1


def wrap(sections: Iterable[bytes], shown_level: int) -> Iterator[bytes]:
    """Yield a checkpoint's sections as released commands can read them."""
    for section in sections:
        is_known = tag_of(section) in _RELEASED_TAGS
        yield section if is_known else msgspec.msgpack.encode(_Envelope(shown_level, section))


def unwrap(section: bytes) -> bytes:
    """Return the section inside an envelope, and any other one unchanged."""
    if tag_of(section) != LEVEL_TAG:
        return section
    try:
        return _decoder.decode(section).section or section
    except msgspec.MsgspecError:
        return section  # its reader reports what is wrong with it
