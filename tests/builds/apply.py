"""Check that an earlier build, which runs this file, gets the same state from the same entries.

stdin is a msgpack list of histories. Each has entries, and the checkpoint sections that the current
build made from them. stdout gets the numbers of the histories whose state differs.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

import msgpack

from cute_logger.storage import LogState

try:
    from cute_logger.replication.state.machine import StateMachine
    from cute_logger.replication.state.sections import Snapshot, restore

    try:
        from cute_logger.replication.state.batch_cache import BatchCache as Recent
    except ModuleNotFoundError:  # 0.2.0 and 0.3.0
        from cute_logger.replication.state.recent import Recent
except ModuleNotFoundError:  # 0.1.0
    from cute_logger.replication.machine import StateMachine
    from cute_logger.replication.recent import Recent
    from cute_logger.replication.snapshot import Snapshot, restore


GROUP_ROWS = 6


def new_machine() -> StateMachine:
    return StateMachine(Recent(1 << 20), 1 << 30)


def sections_of(machine: StateMachine) -> list[bytes]:
    logs = {
        stream.id: LogState(
            stream.log_start_offset,
            stream.next_offset,
            tuple((row.base_offset, row.size_bytes) for row in stream.segments.rows()),
        )
        for stream in machine.streams.values()
    }
    return list(Snapshot(machine).sections(logs))


def applied(entries: Iterable[bytes]) -> StateMachine:
    machine = new_machine()
    for index, entry in enumerate(entries, 1):
        machine.apply(index, 1, memoryview(entry))
    return machine


def is_same(entries: list[bytes], sections: list[bytes]) -> bool:
    understood = new_machine()
    restore(sections, understood)
    of_both = (sections_of(understood), sections_of(applied(entries)))
    first, second = ([in_order(section) for section in sections] for sections in of_both)
    return first == second


def in_order(section: bytes) -> object:
    """Sort a section's group positions, because builds write them in different orders."""
    tag, *rest = msgpack.unpackb(section, strict_map_key=False)
    return (tag, sorted(rest[0], key=lambda row: row[:2])) if tag == GROUP_ROWS else section


if __name__ == "__main__":
    lives = msgpack.unpack(sys.stdin.buffer)
    msgpack.pack([n for n, life in enumerate(lives) if not is_same(*life)], sys.stdout.buffer)
