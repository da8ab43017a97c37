"""Verification of a value tree against a checksum of its entries, since LMDB has no checksums.

The sum covers the entries below `through`, and is written in the same transactions as they are. It
does not depend on their order, so a walk may take any time while entries are added above. Each
entry is also looked up from the root, since a damaged branch page hides the entries under it.

A crash may leave entries above `through` whose records are compacted or trimmed before they are
read again. The sum lacks these, so such a tree is rebuilt although nothing is damaged.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple, Self

from xxhash import xxh3_64_intdigest

from .tree_entries import FIRST_KEY, OFFSET_SIZE

if TYPE_CHECKING:
    import lmdb

_MODULUS: Final = 1 << 64


class TreeSum(NamedTuple):
    """A checksum of a set of entries, independent of their order."""

    entries: int = 0
    digest: int = 0
    """The sum of the entries' XXH3-64 hashes, modulo 2**64."""

    @classmethod
    def of(cls, entries: Iterable[bytes]) -> Self:
        digests = [xxh3_64_intdigest(entry) for entry in entries]
        return cls(len(digests), sum(digests) % _MODULUS)

    def plus(self, other: TreeSum) -> TreeSum:
        return TreeSum(self.entries + other.entries, (self.digest + other.digest) % _MODULUS)


class TreeCheck:
    """An incremental check of all entries; between steps, entries may be added but not removed."""

    def __init__(self, through: int, wanted: TreeSum) -> None:
        """Begin a check; `wanted` is the expected checksum of the entries below `through`."""
        self.fault: str | None = None
        """The reason why the tree is damaged, once one is found."""
        self._through = through
        self._wanted = wanted
        self._seen = TreeSum()
        self._at = FIRST_KEY

    def step(self, transaction: lmdb.Transaction, visits_max: int) -> bool:
        """Check the next entries; return True at the end, or once there is a `fault`."""
        keys: list[bytes] = []
        with transaction.cursor() as cursor, transaction.cursor() as probe:
            if cursor.set_range(self._at):
                found = cursor.iternext(keys=True, values=False)
                keys = [bytes(key) for key in islice(found, visits_max)]
            for key in keys:
                if key < self._at:
                    self.fault = "index entries are out of order"
                elif not probe.set_key(key):
                    self.fault = "an index entry cannot be found by its key"
                if self.fault is not None:
                    return True
                self._at = key + b"\0"  # the smallest key above it
        counted = [key for key in keys if int.from_bytes(key[-OFFSET_SIZE:], "big") < self._through]
        self._seen = self._seen.plus(TreeSum.of(counted))
        if len(keys) == visits_max:
            return False
        if self._seen != self._wanted:
            self.fault = (
                f"index checksum mismatch: expected {self._wanted.entries} entries, "
                f"got {self._seen.entries}"
            )
        return True
