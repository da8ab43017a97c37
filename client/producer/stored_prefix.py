"""The outcome of a producer that stops at its first failure, and how to settle what is unknown."""

from __future__ import annotations

import msgspec

from ..errors import Refused
from ..transport.routes import Route


class UnsettledBatches(msgspec.Struct, array_like=True, frozen=True):
    """Consecutive batches of one producer whose outcome is unknown.

    Any process can send them again with the same stamps: the cluster stores each of them once, or
    refuses it if it has forgotten the producer.
    """

    cluster: str | None
    producer_id: int
    epoch: int
    sequence: int
    """Sequence of the first batch."""
    counts: tuple[int, ...]
    """Number of records in each batch."""

    def without_first(self) -> UnsettledBatches | None:
        """Return the batches after the first; None if there are none."""
        if len(self.counts) == 1:
            return None
        return msgspec.structs.replace(self, sequence=self.sequence + 1, counts=self.counts[1:])


class StoredPrefix(msgspec.Struct):
    """The progress of a producer that sends nothing after a failure, and so leaves no holes."""

    route: Route | None = None
    """The route by which the owner has chosen the partition; batches fail once it is outdated."""
    count: int = 0
    """Number of leading records that are stored."""
    unsettled: UnsettledBatches | None = None
    """The batches after those, which may be stored. No later record is."""
    refusal: Refused | None = None
    """The error for every record that is not sent; None until the first failure."""
    unsent_count: int = 0
    """Number of records that have got `refusal` only because an earlier one has failed."""
    is_tracked: bool = True
    """False once the stream has become a topic, whose batches the producer routes by itself."""
