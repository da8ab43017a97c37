"""The files of a node's secondary indexes and filters. All are derived, and may be deleted.

    indexes/0000000042/0000000007/               a folder per index: stream id, index id
                                  data.mdb …     a btree index, see storage/indexes/value_tree.py
                                  <segment>.bloom   a bloom index: a filter per sealed segment
    indexes/0000000042/0000000007.new/           the tree that will replace it, see rebuild.py
    indexes/0000000042/0000000007.runs/          a build's sorted runs; `.new.runs` for a rebuild
    indexes/0000000042/key/<segment>.bloom       the filters that reads with `key=` use
    indexes/0000000042/times/<segment>.blocks    the time blocks that reads of a range of time use
    indexes/compaction.runs/                     the sorted keys of the leader's compaction pass

`<segment>` is its base offset, end offset and generation.

On a real disk, also in a simulation: LMDB maps its file.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple, TypeAlias

from cute_logger.storage.filesystem import make_folders
from cute_logger.storage.indexes.open_trees import OpenTrees
from cute_logger.storage.indexes.segment_filter import SegmentFilter, load_filter
from cute_logger.storage.indexes.sorted_runs import SortedRuns
from cute_logger.storage.indexes.time_blocks import Block, load_blocks, save_blocks
from cute_logger.storage.indexes.value_tree import Origin, ValueIndex

from ...model.memory import BufferScale
from ...runtime.descriptors import descriptor_shares

FILTERS_BYTES_MAX: Final = 64 << 20
"""Maximum size of the loaded filters at full scale; the least recently used are evicted first."""
KEY: Final = "key"
"""Folder name of a stream's key filters, which belong to no defined index."""
TIMES: Final = "times"
"""Folder name of a stream's time blocks."""
_STREAM_NAME: Final = re.compile(r"[0-9]{10}", re.ASCII)
_FILTER_NAME: Final = re.compile(r"([0-9]{20})-([0-9]{20})-(0|[1-9][0-9]*)(\.\w+)", re.ASCII)
_REPLACEMENT: Final = ".new"

IndexRef: TypeAlias = tuple[int, int | str]
"""Identifies an index folder: a stream id, and an index id or a folder name.

The folder name is `KEY` or `TIMES`, or comes from `replacement_ref`.
"""


class FilterName(NamedTuple):
    """Identifies a Bloom filter, or a file of time blocks, by the segment that it covers."""

    base_offset: int
    end_offset: int
    generation: int


def replacement_ref(ref: IndexRef) -> IndexRef:
    """Return the reference of the tree that is built to replace a btree index."""
    return ref[0], f"{ref[1]:010}{_REPLACEMENT}"


class IndexFiles:
    """The index folder: open trees, and a bounded cache of loaded Bloom filters.

    Every file is stamped with its disk, stream and index, and is not used if they differ. Files are
    created and removed on the index thread; filters are loaded on the streams thread.
    """

    def __init__(self, root: str, disk_id: str, *, durable: bool = True) -> None:
        """Open the folder `root`; files built under another `disk_id` are not used."""
        self.buffer_scale = BufferScale()
        """The scale of the loaded filters, and of the buffers from which files are written."""
        self._root = root
        self._disk_id = disk_id
        self._durable = durable
        self._open_trees = OpenTrees(descriptor_shares().trees, scale=self.buffer_scale.apply)
        self._trees: dict[IndexRef, ValueIndex] = {}
        self._loaded: OrderedDict[tuple[IndexRef, FilterName], SegmentFilter] = OrderedDict()
        self._loaded_bytes = 0

    def _folder(self, ref: IndexRef) -> str:
        stream_id, what = ref
        name = f"{what:010d}" if isinstance(what, int) else what
        return f"{self._root}/{stream_id:010d}/{name}"

    def _identity(self, ref: IndexRef) -> bytes:
        name = os.path.basename(self._folder(ref)).removesuffix(_REPLACEMENT)
        return f"{self._disk_id} {ref[0]} {name}".encode()

    def sorted_runs(self, ref: IndexRef) -> SortedRuns:
        """Return an empty set of runs for a tree's build, without touching the disk.

        Their folder is beside the tree's, where `clean` removes it.
        """
        return SortedRuns(f"{self._folder(ref)}.runs")

    def compaction_runs(self) -> SortedRuns:
        """Return an empty set of runs for a compaction pass, without touching the disk.

        They contain keys, so their folder is where `clean` removes it.
        """
        return SortedRuns(f"{self._root}/compaction.runs")

    # ---- on the index thread

    def clean(self, kept: Iterable[IndexRef]) -> list[IndexRef]:
        """Remove all folders except those of `kept`; return the remaining `KEY` and `TIMES`."""
        paths = {self._folder(ref) for ref in kept}
        streams = {os.path.dirname(path) for path in paths}
        found: list[IndexRef] = []
        for name in _list_folder(self._root):
            stream = f"{self._root}/{name}"
            for inner in _list_folder(stream):
                path = f"{stream}/{inner}"
                if inner in (KEY, TIMES) and stream in streams and _STREAM_NAME.fullmatch(name):
                    found.append((int(name), inner))
                elif path not in paths:
                    shutil.rmtree(path, ignore_errors=True)
            if stream not in streams:
                shutil.rmtree(stream, ignore_errors=True)
        return found

    def remove_all(self) -> bool:
        """Remove all folders, none of which may have an open tree; return whether any existed."""
        has_folders = bool(_list_folder(self._root))
        self.clean(kept=())
        return has_folders

    def open_tree(self, ref: IndexRef, origin: Origin, is_far: Callable[[int], bool]) -> ValueIndex:
        """Open a btree index's tree. Raises NoRoom, OSError.

        If `is_far` returns True for the offset that the tree has reached, it is opened in backfill
        mode, without fsync.
        """
        folder, identity = self._folder(ref), self._identity(ref)
        open_it = partial(
            ValueIndex.open,
            folder,
            identity,
            durable=self._durable,
            origin=origin,
            trees=self._open_trees,
        )
        tree = open_it(backfill=False)
        if tree.was_interrupted:  # its entries would only take the space that the runs need
            tree.close()
            self.remove(ref)
            tree = open_it(backfill=False)
        if is_far(tree.through) and not tree.is_backfilling:
            tree.close()
            tree = open_it(backfill=True)
        self._trees[ref] = tree
        return tree

    def remove(self, ref: IndexRef) -> None:
        tree = self._trees.pop(ref, None)
        if tree is not None:
            tree.close()
        self.sorted_runs(ref).remove()
        folder = self._folder(ref)
        shutil.rmtree(folder, ignore_errors=True)
        with contextlib.suppress(OSError):  # the stream has other indexes
            os.rmdir(os.path.dirname(folder))

    def saved_filters(self, ref: IndexRef) -> set[FilterName]:
        """Return the names of the index's saved filters, and delete any other files."""
        folder, kept = self._folder(ref), set()
        make_folders(folder)
        for name in _list_folder(folder):
            if (match := _FILTER_NAME.fullmatch(name)) and match[4] == _suffix(ref):
                kept.add(FilterName(*map(int, match.groups()[:3])))
            else:
                with contextlib.suppress(IsADirectoryError):
                    os.unlink(f"{folder}/{name}")
        return kept

    def save_filter(self, ref: IndexRef, name: FilterName, built: SegmentFilter) -> None:
        built.save(self._filter_path(ref, name), self._identity(ref))

    def save_blocks(self, ref: IndexRef, name: FilterName, blocks: list[Block]) -> None:
        save_blocks(self._filter_path(ref, name), self._blocks_identity(ref, name), blocks)

    def _blocks_identity(self, ref: IndexRef, name: FilterName) -> bytes:
        return b"%b %d %d %d\n" % (self._identity(ref), *name)

    def remove_filters(self, ref: IndexRef, names: Iterable[FilterName]) -> None:
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._filter_path(ref, name))

    def _filter_path(self, ref: IndexRef, name: FilterName) -> str:
        base_offset, end_offset, generation = name
        return (
            f"{self._folder(ref)}/{base_offset:020d}-{end_offset:020d}-{generation}{_suffix(ref)}"
        )

    # ---- on the streams thread

    def load_filter(self, ref: IndexRef, name: FilterName) -> SegmentFilter | None:
        """Return a segment's filter; None if its file is missing or damaged."""
        found = self._loaded.get((ref, name))
        if found is not None:
            self._loaded.move_to_end((ref, name))
            return found
        found = load_filter(self._filter_path(ref, name), self._identity(ref))
        if found is None or (found.base_offset, found.end_offset) != name[:2]:
            return None
        self._loaded[ref, name] = found
        self._loaded_bytes += found.size_bytes
        bytes_max = self.buffer_scale.apply(FILTERS_BYTES_MAX)
        while self._loaded_bytes > bytes_max and len(self._loaded) > 1:
            self._loaded_bytes -= self._loaded.popitem(last=False)[1].size_bytes
        return found

    def load_blocks(self, ref: IndexRef, name: FilterName) -> list[Block] | None:
        """Return a segment's time blocks; None if their file is missing or damaged."""
        return load_blocks(self._filter_path(ref, name), self._blocks_identity(ref, name))

    def close(self) -> None:
        """Close all trees, and delete a pass's runs; call it after the worker threads stopped."""
        self.compaction_runs().remove()
        for tree in self._trees.values():
            tree.close()
        self._trees.clear()


def _suffix(ref: IndexRef) -> str:
    return ".blocks" if ref[1] == TIMES else ".bloom"


def _list_folder(folder: str) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except FileNotFoundError, NotADirectoryError:
        return []
