"""The file `node` of a data folder: the identity of its owner, and its state.

    {"format": 1, "id": …, "incarnation": …, …}    one line of JSON
    1a2b3c4d                                        its CRC-32C, in hexadecimal

It is human-readable, but has a checksum: a disk id with one changed digit would identify another
voter.
"""

from __future__ import annotations

from typing import Annotated, TypeAlias

import msgspec
from crc32c import crc32c

from ..numbers import Number

FORMAT = 1
MARK_BYTES_MAX = 4096
OVERRULED_MAX = 16
TERM_RUNS_MAX = 16
RENEWAL_SEPARATOR = "+"

_Name: TypeAlias = Annotated[str, msgspec.Meta(max_length=64)]


class Succession(msgspec.Struct, frozen=True, omit_defaults=True):
    """A record that a cluster was replaced by a new one, created from one node's data."""

    old_cluster_id: _Name
    new_cluster_id: _Name
    node: _Name
    disk_id: _Name
    """The disk id of the data folder from which the new cluster was created."""
    last_index: Number
    """Raft index of the last entry that both clusters have."""
    last_term: Number
    term_runs: Annotated[
        tuple[tuple[Number, Number], ...], msgspec.Meta(max_length=TERM_RUNS_MAX)
    ] = ()
    """The first Raft index and the term of the newest runs of shared entries, oldest first.

    From feature level 11 on.
    """

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry up to `last_index` in the new cluster; None if unknown."""
        runs = (*self.term_runs, (self.last_index, self.last_term))
        return next((term for first, term in reversed(runs) if first <= index), None)

    def shares(self, index: int, term: int) -> bool:
        """Return whether the new cluster has the old one's entry with this Raft index and term."""
        return index <= self.last_index and term <= self.last_term


class NodeMark(msgspec.Struct, frozen=True, kw_only=True):
    id: str
    disk_id: str = msgspec.field(name="incarnation")  # its name in files
    """The random id that distinguishes this folder's data from the node's earlier data."""
    cluster_id: str | None = None
    """The cluster this node belongs to, once that is known."""
    is_moving: bool = False
    """True while damaged data is being set aside."""
    is_repairing: bool = False
    """True from when damaged data is set aside until the folder is complete again."""
    is_incomplete: bool = False
    """True if the damaged data is a partial copy from an earlier repair: it is deleted, not kept.
    """
    format: int = FORMAT
    fence: Succession | msgspec.UnsetType = msgspec.UNSET
    """The record that this node's cluster was replaced, once the node has learned of it."""
    overruled: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Ids of the clusters that may not fence this node, by an operator's decision."""
    rollback: str | msgspec.UnsetType = msgspec.UNSET
    """The evidence that the disk was rolled back, until the node has rejoined."""
    was_protected: bool | msgspec.UnsetType = msgspec.UNSET
    """True if tokens have protected this data at a feature level whose state cannot record that."""


def first_disk_id(disk_id: str) -> str:
    """Return the disk id under which a folder's data was begun; a rollback adds a suffix to it."""
    return disk_id.partition(RENEWAL_SEPARATOR)[0]


def encode_mark(mark: NodeMark) -> bytes:
    line = msgspec.json.encode(mark)
    return b"%s\n%08x\n" % (line, crc32c(line))


def decode_mark(data: bytes) -> NodeMark:
    """Undo `encode_mark`. Raises ValueError."""
    line, _, rest = data.partition(b"\n")
    if rest != b"%08x\n" % crc32c(line):
        raise ValueError("checksum mismatch")
    return msgspec.json.decode(line, type=NodeMark)
