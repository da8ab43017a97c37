"""Comparing two states without holding both in memory."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from typing import get_args

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_128_digest

from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.sections import Section, Snapshot, tag_of
from cute_logger.storage.log.state import LogState

_SECTION_NAMES = {kind.__struct_config__.tag: kind.__name__ for kind in get_args(Section)}


class Fingerprint:
    """Digests of a state's streams, and of each section that this build would write for it.

    Both states lose the lifetimes of their tokens, which the checkpoints of early backups lack.
    """

    def __init__(self, machine: StateMachine, logs: Mapping[int, LogState]) -> None:
        self._logs = dict(logs)
        self._streams = _stream_digests(machine)
        self._sections = list(self._section_digests(machine))

    def describe_difference(self, machine: StateMachine) -> str | None:
        """Return the first thing that differs in `machine`; None if nothing does."""
        if differing := self._streams ^ _stream_digests(machine):
            _, name, _ = min(differing)
            return f"stream {name} differs"
        for expected, got in zip_longest(self._sections, self._section_digests(machine)):
            if got != expected:
                tag, _ = expected or got
                return f"the checkpoint section {_SECTION_NAMES.get(tag, tag)} differs"
        return None

    def _section_digests(self, machine: StateMachine) -> Iterator[tuple[int | None, bytes]]:
        tokens = machine.tokens
        tokens.load([replace(token, lifetime_ms=None) for token in tokens.dump()])
        for section in Snapshot(machine).sections(self._logs):
            yield tag_of(section), xxh3_128_digest(section)


def _stream_digests(machine: StateMachine) -> set[tuple[int, str, bytes]]:
    """Return each stream's id, name and digest. Its chain covers every batch that it ever had."""
    digests = set()
    for stream in machine.with_staging_streams():
        extent = stream.chain, stream.log_start_offset, stream.segments.rows()
        digests.add((stream.id, stream.name, xxh3_128_digest(msgspec.msgpack.encode(extent))))
    return digests
