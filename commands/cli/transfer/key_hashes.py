"""The checks of an input's keys against the hashes, for a topic that has no partitioner.

Producers must not send a key to another partition than the import has. The input says neither which
hash its source had, nor how many partitions.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NoReturn

import click
import xxhash

from cute_logger.client.record import Record
from cute_logger.common.partitioners import DEFAULT_PARTITIONER, HASHES, Partitioner
from cute_logger.common.partitions import number_at_end
from cute_logger.common.units import quote_short
from cute_logger.replication.model.partitions import PARTITIONS_MAX

from ..shared.changes import advised_command
from .key_order import KEYS_MAX

CERTAIN_ODDS: Final = 1_000_000
"""Odds against chance from which keys show a hash before the input ends."""
SAMPLED_RECORDS: Final = 100
"""Number of a topic's newest records whose keys are compared with the input's."""
_FITTING_KEYS: Final = 40
"""Number of the input's keys that must fit one hash before any record is sent."""


class InputHashCheck:
    """The check that `--by-key` does not replace the hash of the input's producers.

    The first keys outside the input's first partition are compared with each hash, for every number
    of partitions.
    """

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


class KeptPartitionsCheck:
    """The check that lines may keep their partitions in a compacted topic.

    They may if one hash explains where their keys land, and where the topic's newest keys are. If
    none does, a program has placed them. The input must then have the topic's number of partitions,
    and each key must be in one.
    """

    def __init__(self, topic: str, count: int, newest: Iterable[Record], *, is_own: bool) -> None:
        """`newest` is a sample of the records in the topic's `count` partitions.

        With `is_own`, the topic has had the input's records, so only a hash can rule them out.
        """
        self._is_own = is_own
        self._topic = topic
        self._count = count
        self._source_count = 0
        """Lower bound of the source's number of partitions."""
        self._fitting = [*HASHES]
        """The hashes that fit all keys so far."""
        self._places: dict[int, int] = {}
        """The partition of each of the first keys, by the key's digest."""
        for record in newest:
            if record.key:
                self._note(record.key, number_at_end(record.stream or ""))
        self._sampled_count = len(self._places)

    @property
    def is_open(self) -> bool:
        """True until the input's end, or until only an exception from its hash can be refused."""
        if not self._fitting:
            return not self._is_own
        return len(self._places) < self._sampled_count + _FITTING_KEYS

    def examine(self, key: bytes | None, partition: int) -> None:
        """Take the next record's key and the number of its source. Raises click.ClickException."""
        self._source_count = max(self._source_count, partition + 1)
        if not key:  # librdkafka sends an empty key anywhere
            return
        fitting, odds = self._fitting, self._count ** min(len(self._places), _FITTING_KEYS)
        if not self._note(key, partition % self._count) and not self._is_own:
            shown = quote_short(key.decode(errors="replace"))
            self._refuse(f"the key {shown} would be in several partitions")
        if fitting and not self._fitting and odds >= CERTAIN_ODDS:
            self._refuse(f"only some of the keys would be where {fitting[0]} sends them")

    def finish(self) -> None:
        """Decide at the input's end. Raises click.ClickException."""
        if not (self._fitting or self._is_own) and self._source_count != self._count:
            self._refuse(
                f"it has {self._count} partitions, while the input has records for"
                f" {self._source_count}"
            )

    def _note(self, key: bytes, partition: int) -> bool:
        """Take a key's place; return False if it has had another."""
        self._fitting = [
            name for name in self._fitting if HASHES[name](key) % self._count == partition
        ]
        digest = xxhash.xxh3_64_intdigest(key)
        if len(self._places) < KEYS_MAX:
            self._places.setdefault(digest, partition)
        return self._places.get(digest, partition) == partition

    def _refuse(self, reason: str) -> NoReturn:
        command = advised_command("stream alter", [self._topic], ["--config", "partitioner=HASH"])
        raise click.ClickException(
            f"{self._topic} is compacted and has no partitioner, and {reason}. So deleted keys"
            " could return. To send each key to its partition, set the hash that the topic's"
            f" producers use, one of {', '.join(HASHES)}; to keep the lines' partitions, set"
            f" partitioner=none. Then import again: {command}"
        )
