"""The records that a run writes, drawn from the strategies in `support.awkward`."""

from __future__ import annotations

from random import Random

import hypothesis
from hypothesis import strategies as st

from cute_logger.common.headers import from_stored, to_pairs
from support import awkward

from .model import Content, Model, Partition

EPOCH_MS = 1_700_000_000_000
SPAN_MS = 1_000
"""Explicit record timestamps lie within this span, in random order."""


def examples(strategy: st.SearchStrategy, count: int, seed: int) -> list:
    """Return up to `count` values of a strategy; the same ones for the same seed."""
    drawn = []

    @hypothesis.seed(seed)
    @hypothesis.settings(
        max_examples=count,
        database=None,
        deadline=None,
        phases=[hypothesis.Phase.generate],
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    @hypothesis.given(strategy)
    def draw(value):
        drawn.append(value)

    draw()
    return drawn


class Contents:
    """Generates records from small pools of keys, values and headers, so that they often repeat."""

    def __init__(self, seed: int, model: Model) -> None:
        self.keys = [*examples(awkward.keys, 12, seed), b"x" * 479, b"x" * 479 + b"\0z"]
        self.scalars = [503, "503", *examples(awkward.scalars, 12, seed)]
        documents = examples(awkward.documents(st.sampled_from(self.scalars)), 40, seed)
        model.documents = {document.data: document for document in documents}
        self._values = [*model.documents, *examples(awkward.opaque_values, 10, seed), None, None]
        self._headers = examples(awkward.headers, 40, seed)

    def one(self, random: Random, partition: Partition) -> Content:
        value, headers = random.choice(self._values), random.choice([{}, *self._headers])
        has_key = partition.compacts or value is None or random.random() < 0.8
        return Content(
            random.choice(self.keys) if has_key else None,
            value,
            tuple(to_pairs(from_stored(headers))),
            random.choice([None, EPOCH_MS + random.randrange(SPAN_MS)]),
            random.choice([None, headers]),
        )

    def some(self, random: Random, partition: Partition) -> list[Content]:
        return [self.one(random, partition) for _ in range(random.choice([1, 1, 3, 8, 25]))]

    def filler(self, random: Random, partition: Partition, size: int) -> Content:
        """Return a record of about `size` bytes, which may or may not compress well."""
        value = b"filler " + random.choice([random.randbytes(size), b"z" * size])
        return self.one(random, partition)._replace(value=value)


def stamped(random: Random, content: Content) -> Content:
    """Give the record an explicit timestamp, for writers that do not learn the cluster's."""
    return content._replace(timestamp=EPOCH_MS + random.randrange(SPAN_MS))
