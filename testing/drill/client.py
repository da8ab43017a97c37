"""A client that records its calls and their results."""

from __future__ import annotations

import itertools
import os
import secrets
from asyncio import Future
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from math import inf
from typing import Any, Final, TypeAlias

from msgspec import UNSET, UnsetType, structs

from ...client import AsyncClient, Page, Receipt, Record, Refused, TxAppend, TxReceipt
from ...client.api.read_options import ReadOptions
from ...client.internal import key_route
from ...client.producer.producer import BatchingProducer
from ...client.record import Data, build_records
from ...common.partitions import stored_name
from ..sim.engine.checks.history import Outcome
from .observations import HEADER, Append, Observations, Read, record_digest

Value: TypeAlias = Record | Data | UnsetType | None
_numbers: Final = map((secrets.token_hex(4) + "-{}").format, itertools.count())
"""Generator of ids for records and clients, unique across drills."""


class ObservedClient(AsyncClient):
    """An `AsyncClient` whose reads and appends are checked.

    Its records carry a number in the header `drill`.
    """

    def __init__(self, urls: Sequence[str], seen: Observations) -> None:
        super().__init__(urls, ca=os.environ.get("CUTE_CA"))
        self._seen = seen
        self._name = f"client {next(_numbers)}"

    async def produce(
        self,
        stream: str,
        value: Value | Sequence[Record | Data] = UNSET,
        *,
        json: object = UNSET,
        key: Data | None = None,
        headers: Mapping[str, str] | None = None,
        timestamp: int | str | datetime | None = None,
        idempotency_key: str | None = None,
        **options: Any,
    ) -> Receipt:
        given = build_records(value, json=json, key=key, headers=headers, timestamp=timestamp)
        records, append = self._begin_append(stream, given, idempotency_key)
        try:
            receipt = await super().produce(
                stream, [*records], idempotency_key=idempotency_key, **options
            )
        except Refused:
            _record_refusal(append, idempotency_key)
            raise
        append.acknowledged(receipt.first_offset, self._seen.now())
        return receipt

    async def transact(
        self,
        appends: Sequence[TxAppend] = (),
        *args: Any,
        idempotency_key: str | None = None,
        **options: Any,
    ) -> TxReceipt:
        begun = []
        numbered = []
        for nth, each in enumerate(appends):
            key = None if idempotency_key is None else f"{idempotency_key}-{nth}"
            records, append = self._begin_append(each.stream, build_records(each.records), key)
            numbered.append(replace(each, records=[*records]))
            begun.append(append)
        try:
            receipt = await super().transact(
                numbered, *args, idempotency_key=idempotency_key, **options
            )
        except Refused:
            for append in begun:
                _record_refusal(append, idempotency_key)
            raise
        now, receipts = self._seen.now(), iter(receipt.appends)
        for part, append in zip(numbered, begun, strict=True):
            batches = [next(receipts)]
            while sum(batch.count for batch in batches) < len(append.marks):
                batches.append(next(receipts))
            if len(batches) == 1:
                append.acknowledged(batches[0].first_offset, now)
            else:
                await self._record_split(part, append, batches, now)
        return receipt

    async def _record_split(
        self, part: TxAppend, append: Append, batches: Sequence[Receipt], now: float
    ) -> None:
        """Replace the append of a transaction's part by one for each partition that got records."""
        route = await key_route(self, part.stream)
        positions = route.split([record.key for record in build_records(part.records)])
        counts = {name: len(own) for name, own in positions.items()}
        if counts != {batch.stream: batch.count for batch in batches}:
            return  # partitions were added meanwhile, so the offsets remain unknown
        marks = append.marks
        for number, batch in enumerate(batches):
            own = append if number == 0 else self._seen.append(batch.stream, replace(append))
            own.marks = [marks[at] for at in positions[batch.stream]]
            own.acknowledged(batch.first_offset, now)

    def producer(self, stream: str, **options: Any) -> BatchingProducer:
        """Return a producer whose every `send` is checked."""
        producer = super().producer(stream, **options)
        send = producer.send

        async def observed_send(value: Value = UNSET, **fields: Any) -> Future[int]:
            (record,), append = self._begin_append(stream, build_records(value, **fields))

            def record_outcome(future: Future[int]) -> None:
                # Retrieving the exception would hide it from the producer's own user.
                if not (future.cancelled() or future._log_traceback):
                    append.acknowledged(future.result(), self._seen.now())

            future = await send(record)
            future.add_done_callback(record_outcome)
            return future

        producer.send = observed_send  # type: ignore[method-assign]
        return producer

    async def _page(
        self, stream: str, options: ReadOptions, timeout: float | None, *, is_exact: bool
    ) -> Page:
        began = self._seen.now()
        page = await super()._page(stream, options, timeout, is_exact=is_exact)
        if options.after is None:  # otherwise it asked for less than its session has seen
            session = None if options.consistency == "linearizable" else self._name
            read = Read(began, self._seen.now(), page.high_watermark, session)
            self._seen.reads[stored_name(stream)].append(read)
        return page

    async def delete_stream(self, name: str, **options: Any) -> None:
        self._seen.forget(name)  # first: a caller cancelled meanwhile never learns of the deletion
        await super().delete_stream(name, **options)

    def _begin_append(
        self, stream: str, given: Sequence[Record], idempotency_key: str | None = None
    ) -> tuple[list[Record], Append]:
        """Record the start of an append; return the records with id headers, and the `Append`."""
        records, marks = [], []
        for nth, each in enumerate(given):
            # A retry under the same key must have identical records.
            number = next(_numbers) if idempotency_key is None else f"{idempotency_key}-{nth}"
            records.append(structs.replace(each, headers={**each.headers, HEADER: number}))
            marks.append(record_digest(each.value, each.key, number))
        # With a key, an earlier call may have written the records.
        began = self._seen.now() if idempotency_key is None else -inf
        return records, self._seen.append(stream, Append(marks, began, self._name))


def _record_refusal(append: Append, idempotency_key: str | None) -> None:
    if idempotency_key is None:
        append.outcome = Outcome.REFUSED
