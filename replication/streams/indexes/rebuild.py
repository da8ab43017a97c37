"""Removes the entries of trimmed and compacted records from a btree index, by rebuilding it.

Deleting entries would leave their values in LMDB's free pages and branch pages, and the file would
never shrink. So a second tree is built from the records that are left, while the first one serves
searches, and then replaces its file.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from cute_logger.storage.batches.batch import Batch

from ...state.machine import StateMachine
from .files import IndexFiles, replacement_ref
from .steps import JobStep, Plan, ReadStep
from .tree_content import TreeContent, is_compacting, stream_origin

REMOVED_RECORDS_MIN: Final = 1_000
"""Minimum number of removed records that triggers a rebuild before `AGE_MS` has passed."""
AGE_MS: Final = 24 * 3600 * 1000
"""Age, in log time, from which a tree is rebuilt if any of its records was removed."""


def is_rebuild_due(content: TreeContent, machine: StateMachine) -> bool:
    """Return whether the tree has entries of removed records that should be purged now.

    Except for one a day, a rebuild reads no more records than were removed since the last one.
    """
    stream = content.stream
    if content.tree is None or is_compacting(machine, stream):
        return False
    then, now = content.tree.origin, stream_origin(machine, stream)
    removed = max(now.removed - then.removed, now.log_start_offset - then.log_start_offset)
    left = stream.next_offset - max(now.removed, now.log_start_offset)
    is_old = abs(now.log_time - then.log_time) >= AGE_MS
    return removed >= (1 if is_old else max(REMOVED_RECORDS_MIN, left))


class Rebuild:
    """Builds a new tree for a btree index, and swaps it in once it has caught up with the old."""

    def __init__(
        self,
        files: IndexFiles,
        machine: StateMachine,
        old: TreeContent,
        on_end: Callable[[Rebuild], None],
    ) -> None:
        """Prepare the rebuild of `old`.

        `on_end` is called once the new tree has replaced the old one, or the old one is gone.
        """
        self.stream = old.stream
        self.name = old.name
        self.ref = replacement_ref(old.ref)
        self._old = old
        self._new = TreeContent(files, machine, old.stream, old.name, self.ref, old.source)
        self._on_end = on_end

    @property
    def has_files(self) -> bool:
        """True while the new tree has files: from the first step until `forget`."""
        return self._new.is_open

    @property
    def pending_bytes(self) -> int:
        return self._new.pending_bytes

    @property
    def has_runs(self) -> bool:
        return self._new.has_runs

    @property
    def is_merging(self) -> bool:
        return self._new.is_merging

    def plan(self, now: float) -> Plan:
        old, new = self._old.tree, self._new.tree
        if old is None:
            self._on_end(self)
            return None
        if new is not None and self._new.is_ready and not new.is_backfilling:
            return JobStep(partial(old.replace_with, new), self._on_replaced)
        return self._new.plan_up_to(self._old.through, now)

    def _on_replaced(self, _: object) -> None:
        self._old.on_replaced()
        self._on_end(self)

    def process_batches(self, batches: Sequence[Batch], read: ReadStep) -> object:
        return self._new.process_batches(batches, read)

    def on_processed(self, result: object, read: ReadStep, now: float) -> None:
        self._new.on_processed(result, read, now)

    def flush(self) -> None:
        self._new.flush()

    def forget(self) -> None:
        self._new.forget()
