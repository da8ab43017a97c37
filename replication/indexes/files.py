"""The files of a node's secondary indexes and filters. All are derived, and may be deleted.

    indexes/0000000042/0000000007/               a folder per index: stream id, index id
                                  data.mdb …     a btree index, see storage/indexes/value_tree.py
                                  <base>-<end>.bloom   a bloom index: a filter per sealed segment
    indexes/0000000042/key/<base>-<end>.bloom    the filters that reads with `key=` use

On a real disk, also in a simulation: LMDB maps its file.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from ...storage.filesystem import make_folders
from ...storage.indexes.segment_filter import SegmentFilter, load_filter
from ...storage.indexes.value_tree import ValueIndex

FILTERS_BYTES_MAX: Final = 64 << 20
"""Size of the filters kept loaded; the least recently used go first."""
KEY: Final = "key"
"""Folder name of a stream's key filters, which belong to no defined index."""
_STREAM_NAME: Final = re.compile(r"[0-9]{10}", re.ASCII)
_FILTER_NAME: Final = re.compile(r"([0-9]{20})-([0-9]{20})\.bloom", re.ASCII)

IndexRef: TypeAlias = tuple[int, int | str]
"""A stream's id, and a secondary index's id or KEY."""


class IndexFiles:
    def __init__(self, root: str, disk_id: str, *, durable: bool = True) -> None:
        """Open the folder `root`; files built under another `disk_id` are not used."""
        self._root = root
        self._disk_id = disk_id
        self._durable = durable
        self.of_arrays: set[IndexRef] = set()
        """Indexes with an array source. A build without those fills their files differently, so
        neither build may trust the other's."""
        self._trees: dict[IndexRef, ValueIndex] = {}
        self._loaded: OrderedDict[tuple[IndexRef, int], SegmentFilter] = OrderedDict()
        self._loaded_bytes = 0

    def _folder(self, ref: IndexRef) -> str:
        stream_id, what = ref
        name = f"{what:010d}" if isinstance(what, int) else what
        return f"{self._root}/{stream_id:010d}/{name}"

    def _identity(self, ref: IndexRef) -> bytes:
        edition = " array" if ref in self.of_arrays else ""
        return f"{self._disk_id} {ref[0]} {ref[1]}{edition}".encode()

    # ---- on the index thread

    def clean(self, kept: Iterable[IndexRef]) -> list[int]:
        """Remove all folders but those of `kept`; return the ids of streams with key filters."""
        paths = {self._folder(ref) for ref in kept}
        streams = {os.path.dirname(path) for path in paths}
        keyed = []
        for name in _listed(self._root):
            stream = f"{self._root}/{name}"
            for inner in _listed(stream):
                path = f"{stream}/{inner}"
                if inner == KEY and stream in streams and _STREAM_NAME.fullmatch(name):
                    keyed.append(int(name))
                elif path not in paths:
                    shutil.rmtree(path, ignore_errors=True)
            if stream not in streams:
                shutil.rmtree(stream, ignore_errors=True)
        return keyed

    def open_tree(self, ref: IndexRef, is_far: Callable[[int], bool]) -> ValueIndex:
        """Open a tree, unsynced if `is_far` says its offset lags much. Raises NoRoom, OSError."""
        folder, identity = self._folder(ref), self._identity(ref)
        tree = ValueIndex.open(folder, identity, backfill=False, durable=self._durable)
        if is_far(tree.through) and not tree.is_backfilling:
            tree.close()
            tree = ValueIndex.open(folder, identity, backfill=True, durable=self._durable)
        self._trees[ref] = tree
        return tree

    def remove(self, ref: IndexRef) -> None:
        tree = self._trees.pop(ref, None)
        if tree is not None:
            tree.close()
        folder = self._folder(ref)
        shutil.rmtree(folder, ignore_errors=True)
        with contextlib.suppress(OSError):  # the stream has other indexes
            os.rmdir(os.path.dirname(folder))

    def kept_filters(self, ref: IndexRef) -> dict[int, int]:
        """Return the end offsets of the segments that have a filter, by base offset."""
        make_folders(self._folder(ref))
        found = map(_FILTER_NAME.fullmatch, _listed(self._folder(ref)))
        return {int(match[1]): int(match[2]) for match in found if match}

    def keep_filter(self, ref: IndexRef, built: SegmentFilter) -> None:
        path = self._filter_path(ref, built.base_offset, built.end_offset)
        built.save(path, self._identity(ref))

    def remove_filter(self, ref: IndexRef, base_offset: int, end_offset: int) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._filter_path(ref, base_offset, end_offset))

    def _filter_path(self, ref: IndexRef, base_offset: int, end_offset: int) -> str:
        return f"{self._folder(ref)}/{base_offset:020d}-{end_offset:020d}.bloom"

    # ---- on the streams thread

    def filter_of(self, ref: IndexRef, base_offset: int, end_offset: int) -> SegmentFilter | None:
        """Return a segment's filter; None if its file is missing or damaged."""
        at = (ref, base_offset)
        found = self._loaded.get(at)
        if found is not None and found.end_offset == end_offset:
            self._loaded.move_to_end(at)
            return found
        path = self._filter_path(ref, base_offset, end_offset)
        found = load_filter(path, self._identity(ref))
        if found is None or (found.base_offset, found.end_offset) != (base_offset, end_offset):
            return None
        old = self._loaded.pop(at, None)
        self._loaded[at] = found
        self._loaded_bytes += found.size_bytes - (old.size_bytes if old is not None else 0)
        while self._loaded_bytes > FILTERS_BYTES_MAX and len(self._loaded) > 1:
            self._loaded_bytes -= self._loaded.popitem(last=False)[1].size_bytes
        return found

    def close(self) -> None:
        """Close all trees, once no worker thread runs any more."""
        for tree in self._trees.values():
            tree.close()
        self._trees.clear()


def _listed(folder: str) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except (FileNotFoundError, NotADirectoryError):
        return []
