"""Reports of open Kafka transactions that are dropped with acknowledged writes.

Not replicated: nothing here is in a checkpoint, so no command's result may depend on it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from ...model.lost_transactions import LossReason, LostTransaction
from ..producers import ProducerTable
from .transaction import OpenTransaction

DEFERRED_MAX: Final = 10_000
"""Maximum number of reports that wait for a commit; beyond it the oldest is dropped."""
_STREAMS_MAX: Final = 5
"""Maximum number of streams that a report names."""


class LossReports:
    """Passes each lost transaction to `on_loss`, once. One without writes loses nothing.

    Some transactions are dropped routinely, as when a restarted program registers again. Their
    reports are deferred: they are losses only if their producer still asks for the commit.
    """

    def __init__(self, producers: ProducerTable) -> None:
        self.on_loss: Callable[[LostTransaction], None] = lambda loss: None
        """Called during apply on every node, also when the log is replayed."""
        self._producers = producers
        self._deferred = OrderedDict[tuple[int, int], LostTransaction]()
        """Reports by producer id and epoch, oldest first."""

    def report(self, transaction: OpenTransaction | None, reason: LossReason, detail: str) -> None:
        if transaction is not None and transaction.has_writes:
            self.on_loss(self._describe(transaction, reason, detail))

    def defer(
        self, transaction: OpenTransaction | None, epoch: int, reason: LossReason, detail: str
    ) -> None:
        """Report the transaction if its producer, which had `epoch`, tries to commit it."""
        if transaction is not None and transaction.has_writes:
            loss = self._describe(transaction, reason, detail)
            self._deferred[transaction.producer_id, epoch] = loss
            if len(self._deferred) > DEFERRED_MAX:
                self._deferred.popitem(last=False)

    def before_end(self, holder: tuple[int, int], *, commits: bool) -> None:
        """Report the loss that a commit reveals, if any; an abort cancels a deferred report."""
        loss = self._deferred.pop(holder, None) or self._loss_by_recovery(holder)
        if loss is not None and commits:
            self.on_loss(loss)

    def _loss_by_recovery(self, holder: tuple[int, int]) -> LostTransaction | None:
        """Return a report if the producer has not written or ended a transaction since a fork."""
        producer_id, epoch = holder
        producer = self._producers.find(producer_id)
        if producer is None or producer.epoch != epoch or producer.has_writes is not None:
            return None
        detail = "it began before a restore, a forced recovery or a lifted fence"
        return LostTransaction(LossReason.RECOVERY, detail, producer.name, producer_id)

    def _describe(
        self, transaction: OpenTransaction, reason: LossReason, detail: str
    ) -> LostTransaction:
        producer = self._producers.find(transaction.producer_id)
        names = sorted(transaction.streams())
        streams = ", ".join(names[:_STREAMS_MAX])
        if len(names) > _STREAMS_MAX:
            streams += f" and {len(names) - _STREAMS_MAX} more"
        return LostTransaction(
            reason,
            detail,
            producer.name if producer is not None else None,
            transaction.producer_id,
            sum(append.count for append in transaction.all_appends()),
            streams,
        )
