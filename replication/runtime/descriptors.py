"""Division of a node's open file limit among its uses, so that none can starve another."""

from __future__ import annotations

import errno
import os
from typing import Final, NamedTuple

from .platforms import file_limit as file_limit

STORES_MAX = 512
"""The most descriptors used for the segments of all streams, however high the file limit is."""
OWN_FILES: Final = 128
"""Descriptors for the write-ahead log, checkpoints, snapshots, members and listening sockets."""
FILES_PER_TREE: Final = 3
"""Descriptors of one open LMDB environment."""
TREES_MAX = 1024
STRANGERS_MAX: Final = 256
FORWARDS_MAX: Final = 1024


class DescriptorShares(NamedTuple):
    stores: int
    """Open segment files."""
    trees: int
    """Open B+trees of secondary indexes."""
    strangers: int
    """Connections per port that are in their TLS handshake, or have not named their node yet."""
    connections: int
    """The most client connections served at a time."""
    refused: int
    """Extra connections, open only long enough to send a too-many-connections error."""
    forwards: int
    """Connections that forward clients' requests to the leader."""


def descriptor_shares(limit: int | None = None) -> DescriptorShares:
    """Divide `limit` open files, by default this process's."""
    limit = file_limit() if limit is None else limit
    stores = max(2, min(limit // 8, STORES_MAX))
    trees = max(2, min(limit // 8 // FILES_PER_TREE, TREES_MAX))
    strangers = max(4, min(limit // 32, STRANGERS_MAX))
    # Strangers wait in three places: a handshake on either port, and before a node's hello.
    left = limit - OWN_FILES - stores - FILES_PER_TREE * trees - 3 * strangers
    # Eight connections take nine descriptors with a refused one, and eight more to forward.
    connections = max(8, left * 8 // 17, (left - FORWARDS_MAX) * 8 // 9)
    forwards = min(connections, FORWARDS_MAX)
    return DescriptorShares(stores, trees, strangers, connections, connections // 8, forwards)


def limit_for(connections: int) -> int:
    """Return the lowest file limit, in steps of 1,024, that allows `connections` clients."""
    limit = 1024
    while descriptor_shares(limit).connections < connections:
        limit += 1024
    return limit


def open_files() -> int | None:
    """Return the number of files that this process has open, if the system reports it."""
    try:
        return len(os.listdir("/dev/fd")) - 1  # without the listing's own descriptor
    except OSError as error:
        return file_limit() if error.errno == errno.EMFILE else None
