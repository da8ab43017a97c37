"""The leader's limit on a segment's records, which keeps it within what all releases can compact.

Apply seals a segment only by size and age, so the leader proposes an `EndSegment`. That must name
the stream's exact end, which appends in flight may or may not move. So an append that could exceed
the limit waits until they are applied, and then for the `EndSegment`: two commits in all.

The limit covers all streams, because any of them may be compacted later.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

from .. import levels
from ..state.commands import AppendBatch, Command, EndSegment, EndTransaction
from ..state.machine import StateMachine
from ..state.stream import Stream
from .guards import appends_of

SEGMENT_RECORDS_MAX = 3_000_000
"""The margin to `BITMAP_RECORDS_MAX` is for batches that are in flight with their commit."""
_count = attrgetter("count")


def fits_one_segment(appends: Sequence[Command]) -> bool:
    """Return whether the appends may be proposed together, with no seal between them."""
    records: int = sum(map(_count, appends))
    return records <= SEGMENT_RECORDS_MAX


class SegmentLimit:
    """Decides whether commands may be proposed before their streams' segments are sealed."""

    def __init__(self, machine: StateMachine) -> None:
        self._machine = machine
        self._is_waiting = False
        """True from a refusal by `admit` until `segment_ends` is called."""

    def admit(self, commands: Sequence[Command], records_ahead: int) -> int | None:
        """Return the number of records in `commands`; None if they must wait for `segment_ends`.

        `records_ahead` is the sum of the results for all commands that are not applied, whatever
        their streams: one number is cheap to keep, and errs on the safe side.
        """
        records = fullest = 0
        name = None
        for command in commands:
            appends = (command,) if type(command) is AppendBatch else self._appends_of(command)
            for append in appends:
                records += append.count
                if append.stream != name:
                    name = append.stream
                    fullest = max(fullest, _active_records(self._machine.streams.get(name)))
            if type(command) is EndTransaction:
                records += 1  # it moves its streams' ends too
        if name is None or not (fullest or records_ahead):
            return records
        if fullest + records_ahead + records > SEGMENT_RECORDS_MAX:
            self._is_waiting = self._machine.feature_level >= levels.IDLE_COMPACTION
        return None if self._is_waiting else records

    def segment_ends(self, commands: Sequence[Command]) -> list[EndSegment]:
        """Return the commands that must precede `commands`. No records may be in flight.

        A segment is sealed from half of the limit on, or each further append could wait again.
        """
        self._is_waiting = False
        appends = [append for command in commands for append in self._appends_of(command)]
        records = sum(append.count for append in appends)
        active_max = max(0, SEGMENT_RECORDS_MAX // 2 - records)
        names = dict.fromkeys(append.stream for append in appends)
        return [
            EndSegment(stream.name, stream.id, stream.next_offset, self._machine.log_time)
            for stream in map(self._machine.streams.get, names)
            if stream is not None and _active_records(stream) > active_max
        ]

    def _appends_of(self, command: Command) -> Sequence[AppendBatch]:
        """Return the batches that a command may add to the active segments."""
        if type(command) is EndTransaction and command.commits:
            return self._machine.open_transactions.appends_of(command.producer[0])
        return appends_of(command)


def _active_records(stream: Stream | None) -> int:
    newest = None if stream is None else stream.segments.newest()
    return 0 if newest is None else newest.end_offset - newest.base_offset
