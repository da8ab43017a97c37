"""An index tree after a kill or a power loss at every write of its construction.

LMDB bypasses our `FileSystem`, so strace records the writes of a process that builds an index.
Every prefix of them must open as a consistent tree. For a power loss, so must the synced writes
plus none, one, or all but one of the later writes.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import pytest

from cute_logger.storage.indexes.value_tree import ValueIndex
from support import growing_index, tracing
from support.growing_index import BACKFILLED, LIVE, check, grow, open_index

pytestmark = pytest.mark.slow

ENDS = (*BACKFILLED, *LIVE)
CALLS = "lseek,pwrite64,writev,fdatasync,unlink"


class Write(NamedTuple):
    position: int
    data: bytes


class Event(Enum):
    SYNC = 1
    """Marks a sync: all earlier writes are durable."""
    BACKFILL_ENDED = 2
    """Marks the end of the backfill; from then on the tree is trusted after a power loss."""


Step = Write | Event


@pytest.fixture(scope="module")
def steps(tmp_path_factory: pytest.TempPathFactory) -> list[Step]:
    if reason := tracing.why_not():
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp("built")
    log, tree = folder / "log", folder / "tree"
    watched = [option for name in ("data.mdb", "backfilling") for option in ("-P", tree / name)]
    strace = ["strace", "-qq", "-xx", "-s", "1000000", "-o", log, "-e", f"trace={CALLS}", *watched]
    command = [*strace, sys.executable, "-m", growing_index.__name__, tree]
    subprocess.run(command, cwd=Path(__file__).parents[1], check=True, timeout=60)
    return list(_steps(log.read_text().splitlines()))


def _steps(lines: Sequence[str]) -> Iterator[Step]:
    position = 0
    for line in lines:
        call, _, arguments = line.partition("(")
        data = b"".join(
            bytes.fromhex(text.replace("\\x", ""))
            for text in re.findall(r'"((?:\\x[0-9a-f]{2})+)"', arguments)
        )
        if call == "lseek":
            position = int(arguments.split(", ")[1])
        elif call == "writev":
            yield Write(position, data)
        elif call == "pwrite64":
            yield Write(int(arguments.rpartition(")")[0].rpartition(", ")[2]), data)
        else:
            yield Event.SYNC if call == "fdatasync" else Event.BACKFILL_ENDED


def written(steps: Sequence[Step]) -> bytes:
    data = bytearray()
    for step in steps:
        if isinstance(step, Write):
            end = step.position + len(step.data)
            data.extend(bytes(max(0, end - len(data))))
            data[step.position : end] = step.data
    return bytes(data)


def reopened(folder: Path, data: bytes) -> int:
    """Open a tree whose file contains `data`, continue building it,
    and return its earlier progress."""
    folder.mkdir()
    (folder / "data.mdb").write_bytes(data)
    index = open_index(str(folder))
    try:
        through = index.through
        assert through in (0, *ENDS)
        assert_whole(index)
        grow(index, ENDS[-1] + 50)
        assert_whole(index)
    finally:
        index.close()
    return through


def assert_whole(index: ValueIndex) -> None:
    everything = index.find(b"\1", b"\xff", offsets=range(10**9), count_max=10**6, visits_max=10**6)
    assert sorted(hit.offset for hit in everything.hits) == list(range(index.through))
    check(index)


def test_kill_at_any_write_keeps_committed_entries(steps: list[Step], tmp_path: Path) -> None:
    came_to = [
        reopened(tmp_path / str(count), written(steps[:count])) for count in range(len(steps) + 1)
    ]
    assert came_to == sorted(came_to)
    assert set(came_to) == {0, *ENDS}


def test_a_power_loss_at_any_write_undoes_one_commit_at_most(
    steps: list[Step], tmp_path: Path
) -> None:
    """A backfill is not trusted after a power loss; `test_value_index.py` covers that."""
    live_from = steps.index(Event.BACKFILL_ENDED)
    came_to = set()
    for count in range(live_from, len(steps) + 1):
        synced = max(i + 1 for i, step in enumerate(steps[:count]) if step is Event.SYNC)
        loose = steps[synced:count]
        kept_parts = [loose[:i] + loose[i + 1 :] for i in range(len(loose))]
        kept_parts += [[], *([each] for each in loose)]
        for number, kept in enumerate(kept_parts):
            folder = tmp_path / f"{count}-{number}"
            came_to.add(reopened(folder, written([*steps[:synced], *kept])))
    assert came_to == {BACKFILLED[-1], *LIVE}
