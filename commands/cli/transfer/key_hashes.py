"""The check that `cute import --by-key` does not replace the hash of its input's producers.

They would send each key to another partition than the import has. The input does not say how many
partitions its source had, so every number is tried.
"""

from __future__ import annotations

from typing import Final

import click

from cute_logger.common.partitioners import DEFAULT_PARTITIONER, HASHES, Partitioner
from cute_logger.replication.model.partitions import PARTITIONS_MAX

from ..shared.changes import advised_command

CERTAIN_ODDS: Final = 1_000_000
"""Odds against chance from which keys show a hash before the input ends."""


class InputHashCheck:
    """A comparison of the first keys outside the input's first partition with each hash."""

    def __init__(self, topic: str) -> None:
        """`topic` is the import's target, which has no partitioner yet."""
        self._topic = topic
        self._keys: set[bytes] = set()
        self._source_count = 1
        """Lower bound of the source's number of partitions."""
        self._counts = {name: [*range(2, PARTITIONS_MAX + 1)] for name in HASHES}
        """The numbers of partitions with which each hash fits all `_keys`, until one is chosen."""

    @property
    def is_open(self) -> bool:
        """True while further keys, or the input's end, can lead to a refusal."""
        return bool(self._counts)

    def examine(self, key: bytes | None, partition: int) -> None:
        """Take the next record's key and the number of its source. Raises click.ClickException."""
        self._source_count = max(self._source_count, partition + 1)
        # librdkafka sends an empty key anywhere.
        if not (self._counts and key and partition) or key in self._keys:
            return
        self._keys.add(key)
        for name, counts in [*self._counts.items()]:
            key_hash = HASHES[name](key)
            counts[:] = [count for count in counts if key_hash % count == partition]
            if not counts:
                del self._counts[name]
        for name, counts in self._counts.items():
            if counts[0] ** len(self._keys) >= CERTAIN_ODDS:
                self._decide(name)
                return

    def finish(self) -> None:
        """Decide at the input's end, if it had too few keys. Raises click.ClickException."""
        for name, counts in self._counts.items():
            if self._keys and self._source_count in counts:
                self._decide(name)
                break
        self._counts = {}

    def _decide(self, partitioner: Partitioner) -> None:
        if DEFAULT_PARTITIONER not in self._counts:
            setting = ["--config", f"partitioner={partitioner}"]
            raise click.ClickException(
                f"{self._topic} had no partitioner, and the input's keys fit {partitioner}, not"
                f" {DEFAULT_PARTITIONER}. Set the one that its producers use, and import again:"
                f" {advised_command('stream alter', [self._topic], setting)}"
            )
        self._counts = {}
