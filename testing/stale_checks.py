"""Reports on stale reads by a plain `client()`: one for which the test has chosen no node.

Such a read may be the test's check, which then misses what the application wrote. Nothing here
chooses a node. A plain client names itself in a header, so that the follower can note whose read it
has served. Frames have no headers, so subscriptions are noted in the test's process.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple
from weakref import WeakKeyDictionary

from .request_fault import Note, RequestFault

if TYPE_CHECKING:
    from ..client.transport.call import Call
    from ..client.transport.endpoints import Endpoints

READER_HEADER: Final = "Cute-Test-Reader"
DISCARDED_HEADER: Final = "Cute-Test-Discarded"
"""Marks a read whose response the fixture discards."""
OTHER_CLIENT: Final = "other"
"""The name of every reader that is not a plain client."""
UNKNOWN_SUBSCRIBER: Final = "subscriber"
"""The name of a reader that waits for records; a node cannot tell whether it is a plain client."""
RULE: Final = (
    'Check with client(read_from="leader"), and give the application read_from="followers" or a'
    " client of its own."
)


class StaleRead(NamedTuple):
    reader: str
    subject: str
    is_of_stream: bool
    """False for a group or a listing."""
    earlier_readers: list[str]
    """The readers that had noticed the fault by then."""


def note_stale_read(hold: RequestFault, reader: str, subject: str, *, is_of_stream: bool) -> None:
    if reader != OTHER_CLIENT:
        read = StaleRead(reader, subject, is_of_stream, sorted(hold.notes(Note.READER)))
        hold.note(Note.STALE_READ, json.dumps(read))


class StaleChecks:
    """The plain clients of one cluster, and their stale reads during the current test."""

    def __init__(self, nodes_by_url: Mapping[str, str]) -> None:
        self._nodes_by_url = nodes_by_url
        self._holds: list[RequestFault] = []
        self._names: WeakKeyDictionary[Endpoints, str] = WeakKeyDictionary()
        self._subscribers: set[str] = set()
        """The plain clients that have waited for records."""

    def clear(self) -> None:
        self._holds.clear()
        self._subscribers.clear()

    def add_hold(self, hold: RequestFault) -> None:
        self._holds.append(hold)

    def add_plain_client(self, client: Endpoints) -> None:
        self._names[client] = f"plain {id(client)}"

    def labelled(self, client: Endpoints, call: Call) -> Call:
        """Return the call, with the reader's name if it is a plain client's read."""
        reader = self._names.get(client)
        if reader is None or call.writes:
            return call
        if call.poll_s:
            self._subscribers.add(reader)
        return replace(call, headers={**call.headers, READER_HEADER: reader})

    def note_subscription(self, client: Endpoints, url: str, stream: str) -> None:
        """Note that a subscriber has got a page of the stream from this node, perhaps empty."""
        reader = self._names.get(client, OTHER_CLIENT)
        if reader != OTHER_CLIENT:
            self._subscribers.add(reader)
        node = self._nodes_by_url.get(url)
        if node is None or client.leader_id in (None, node):
            return
        for hold in self._holds:
            if hold.is_active and hold.holds_back(node) and stream in hold.notes(Note.WITHHELD):
                note_stale_read(hold, reader, stream, is_of_stream=True)
                hold.note(Note.READER, reader)

    def advice(self) -> list[str]:
        """Return the note for a failed test, if a plain client has made a stale read."""
        return _report([*self._reads()], "If that was a check, it missed the latest writes.")

    def doubts(self) -> list[str]:
        """Return the doubt about a passed test that fails it under `cute_strict`, if any."""
        return _report_doubt([read for read in self._reads() if self._is_likely_check(read)])

    def warnings(self) -> list[str]:
        """Return the doubt that never fails a test: two plain clients may be two workers."""
        reads = [read for read in self._reads() if self._other_readers(read)]
        return _report_doubt([read for read in reads if not self._is_likely_check(read)])

    def _is_likely_check(self, read: StaleRead) -> bool:
        return read.is_of_stream and OTHER_CLIENT in self._other_readers(read)

    def _other_readers(self, read: StaleRead) -> set[str]:
        readers = set(read.earlier_readers)
        if UNKNOWN_SUBSCRIBER in readers:
            readers |= self._subscribers or {OTHER_CLIENT}
        return readers - {UNKNOWN_SUBSCRIBER, read.reader}

    def _reads(self) -> Iterator[StaleRead]:
        for hold in self._holds:
            for note in hold.notes(Note.STALE_READ):
                yield StaleRead(*json.loads(note))


def _report_doubt(reads: list[StaleRead]) -> list[str]:
    return _report(
        reads, "Another client had noticed the fault, so that may be a check which proved nothing."
    )


def _report(reads: list[StaleRead], consequence: str) -> list[str]:
    if not reads:
        return []
    subjects = ", ".join(sorted({repr(read.subject) for read in reads}))
    event = f"A plain client() read {subjects} at a follower that was held back."
    return [f"{event} {consequence} {RULE}"]
