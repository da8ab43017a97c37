"""`cute recover rejoin --save`: a durable copy of the records that only a fenced node has."""

from __future__ import annotations

import filecmp
import os
import tempfile
from collections.abc import Mapping
from contextlib import closing

import click

from ....common.partitions import topic_of
from ....replication.engine.recovery.fenced_folder import fence_of
from ....replication.streams.inspection.export import Export
from ....storage.filesystem import OS_FILES, make_folders
from ....storage.inspection.stopped_folder import StoppedFolder
from .log import exported_line


def save_unshared_records(
    folder: StoppedFolder, counts: Mapping[str, int], target: str
) -> dict[str, int]:
    """Write a file per stream into the folder `target`; return the number of records by path.

    `counts` has the unshared offsets by partition. A file with other contents is never replaced:
    it may be the only copy of another node's records. Raises StorageError, OSError.
    """
    export, fence, saved = Export(folder), fence_of(folder), {}
    make_folders(target, 0o700)
    OS_FILES.sync_folder(os.path.dirname(os.path.abspath(target)))
    for stream in sorted(set(map(topic_of, counts))):
        path = os.path.join(target, f"{stream}.jsonl")
        descriptor, temporary = tempfile.mkstemp(".tmp", dir=target)
        try:
            saved[path] = 0
            with open(descriptor, "wb") as file:
                for record in export.records(stream, fence, counts):
                    file.write(exported_line(record))
                    saved[path] += 1
            with closing(OS_FILES.open(temporary)) as written:
                written.sync()
            if os.path.exists(path) and not filecmp.cmp(path, temporary, shallow=False):
                raise click.ClickException(f"{path} has other records: save to another folder")
            os.replace(temporary, path)
        except BaseException:
            os.remove(temporary)
            raise
    OS_FILES.sync_folder(target)
    return saved
