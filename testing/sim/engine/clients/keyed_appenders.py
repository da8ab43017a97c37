"""Clients that append under a few keys, to a stream that is compacted."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

import xxhash

from cute_logger.replication.errors import OutcomeUnknown, Refused
from cute_logger.replication.model.types import Receipt
from cute_logger.replication.state.commands import AppendBatch, Command
from cute_logger.storage.batches.codec import CODEC_KAFKA, CODEC_NONE, compress
from cute_logger.storage.batches.record import Record, encode_records

from ..cluster import Cluster
from ..world.node import SimNode
from .callers import KEYED_STREAM, Caller
from .kafka_bodies import kafka_body

KEYS = 6
"""The number of keys in use at a time; the oldest is retired every `KEY_LASTS_S`."""
KEY_LASTS_S = 1.0
LONG_KEY = b"a longer key " * 5
THINK_S = 0.2
TOMBSTONE_SHARE = 0.15


class KeyedAppender(Caller):
    """A client that appends small keyed batches, retrying each until it is acknowledged."""

    def __init__(self, world: Cluster, rng: Random, number: int) -> None:
        super().__init__(world, rng)
        self._number = number
        self._count = 0

    def begin(self) -> None:
        if self.world.is_healing:
            return
        self._count += 1
        records = [self._random_record(each) for each in range(self.rng.choice((1, 1, 2, 5)))]
        self._attempt(
            records, f"keyed {self._number} {self._count}", self.rng.choice((0, 1, 2, CODEC_KAFKA))
        )

    def _random_record(self, number: int) -> Record:
        oldest = int(self.world.scheduler.now / KEY_LASTS_S)
        key = b"key %d" % (oldest + self.rng.randrange(KEYS))
        key = LONG_KEY if self.rng.random() < 0.1 else key
        if self.rng.random() < TOMBSTONE_SHARE:
            return Record(None, key)
        filler = self.rng.randbytes(4) * self.rng.choice((1, 10, 100, 600))
        value = b"%d.%d.%d %b" % (self._number, self._count, number, filler)
        headers = {"a": "b"} if self.rng.random() < 0.2 else {}
        return Record(value, key, headers, self.rng.choice((None, None, 1, 10**13)))

    def _attempt(self, records: list[Record], key: str, codec: int) -> None:
        make = partial(self._build_command, records, key, codec)
        self.call(make, partial(self._on_outcome, records, key, codec))

    def _build_command(self, records: list[Record], key: str, codec: int, node: SimNode) -> Command:
        body = encode_records(records)
        if codec == CODEC_KAFKA:
            packed = kafka_body(records)
        else:
            codec, packed = compress(CODEC_NONE if codec == CODEC_KAFKA else codec, body)
        stamps = [record.timestamp for record in records if record.timestamp is not None]
        return AppendBatch(
            KEYED_STREAM,
            packed,
            len(records),
            max(len(record.value or b"") for record in records),
            node.wall_ms(),
            max(stamps, default=None),
            None,
            None,
            key,
            xxhash.xxh3_128_digest(body),
            codec,
        )

    def _on_outcome(self, records: list[Record], key: str, codec: int, outcome: Any) -> None:
        if isinstance(outcome, Receipt):
            self.world.checks.on_acknowledged(outcome)
            self.call_later(self.rng.expovariate(1 / THINK_S), self.begin)
        elif isinstance(outcome, OutcomeUnknown | Refused):
            delay_s = self.rng.uniform(0.01, 0.1)
            self.call_later(delay_s, partial(self._attempt, records, key, codec))
