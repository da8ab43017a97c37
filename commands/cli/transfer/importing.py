"""Appending records from lines of JSON, without repeating those of an earlier import."""

from __future__ import annotations

import binascii
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import click
import msgspec
import xxhash

from cute_logger.client import (
    AsyncClient,
    ConditionFailed,
    IdempotencyConflict,
    Record,
    StreamInfo,
    UnknownIdempotencyKey,
)
from cute_logger.client.internal import default_timeout_s, treat_trace_headers_as_data
from cute_logger.client.protocol.wire import MalformedResponse, decode_record
from cute_logger.client.record import build_record
from cute_logger.client.transport.transfer_size import TransferSize
from cute_logger.common.moments import is_ambiguous_number, moment_text, parse_moment
from cute_logger.replication.model.partitions import COPY_RECIPE

from ...admin.keys import KeyRouter
from ...formats.columns import FIELDS
from ...formats.kcat import parse_kcat_line
from ..changes import print_note
from ..output import Counter
from ..read_command import partitions_of
from .key_order import EXPORT_ADVICE, KeyOrderCheck

BATCH_RECORDS = 1000
BATCH_BYTES = 1 << 20
HELD_BYTES_MAX = 16 << 20
"""Maximum total size of the lines buffered for all partitions before they are sent."""
BY_KEY_ADVICE = (
    "To send each key to its partition, import into an empty stream with --by-key. These records"
    " stay where they are"
)
_RESUME_ADVICE = "to resume, run the import again with the same, complete input"
_RESTART_ADVICE = (
    "--by-key does not resume. To start again, use a new stream; or recreate this one, if it has no"
    " records that you need"
)
_ORDERED_SOURCES_MAX = 100_000
"""Maximum number of the input's partitions whose order is checked."""
_PARTITION = re.compile(r"@([0-9]{1,9})\Z")


class InvalidRecord(ValueError):
    """A line is not a valid record; the message says why."""


class InvalidKcatMessage(InvalidRecord):
    """A line of `kcat -J` cannot be imported, and no conversion would help."""


class EmptyTopic(NamedTuple):
    """The target of an import by key, as `require_empty` has found it."""

    router: KeyRouter
    partitions: Mapping[str, StreamInfo]


class ImportRun:
    """One run of `cute import`. A line that names a source partition is appended to the target
    stream's partition with the same number.
    """

    def __init__(
        self,
        client: AsyncClient,
        stream: str,
        count_more: Counter,
        *,
        is_again: bool | None = None,
        by_key: EmptyTopic | None = None,
        order_advice: str = EXPORT_ADVICE,
    ) -> None:
        """With `is_again`, start over if an earlier import's first record has been removed.

        If it is None, do so only in an empty stream. With `by_key`, keys choose the partitions, and
        no earlier import is resumed. `order_advice` is for `KeyOrderCheck`.
        """
        self._is_again = is_again
        self._by_key = by_key
        self._client = client
        treat_trace_headers_as_data(client)  # in a file they tell records apart
        self._stream = stream
        self._count_more = count_more
        self._targets: dict[str, _Target] = {}
        self._partitions: list[str] = []
        """Names of the target stream's partitions; empty until an input line names a source
        partition.
        """
        self._source_count = 0
        """Lower bound of the source stream's partition count, inferred from the lines read so far.
        """
        self._held_bytes = 0
        self._order = _OrderCheck()
        self._key_order = KeyOrderCheck(order_advice)
        self.has_several_sources = False
        """Whether the input has records of more than one partition, as a topic's export does."""

    @property
    def count(self) -> int:
        """Count of records that this or an earlier import appended."""
        return sum(target.count for target in self._targets.values())

    @property
    def duplicate_count(self) -> int:
        """Count of records that an earlier import appended, and that the stream still has."""
        return sum(target.repeated for target in self._targets.values()) - self.removed

    @property
    def removed(self) -> int:
        """Count of records that an earlier import appended, and that were removed since."""
        return sum(target.removed for target in self._targets.values())

    @contextmanager
    def report_on_failure(self) -> Iterator[None]:
        """Report how many records were imported if the import ends early for any reason."""
        try:
            yield
        except BaseException:
            if self.count:
                advice = _RESUME_ADVICE if self._by_key is None else _RESTART_ADVICE
                click.echo(f"cute: at least {self.count} records were imported; {advice}", err=True)
            raise
        if 0 < self._source_count < len(self._partitions):
            self._print_counts(
                f"the input has records for the first {self._source_count} only. If its source had"
                " fewer partitions, Kafka clients will map some keys to other partitions"
            )

    @property
    def has_begun(self) -> bool:
        return bool(self._targets)

    async def add(self, line: bytes) -> None:
        """Buffer a line's record until `send` or a full batch. Raises InvalidRecord."""
        record, normalized, source = parse_record(line, keeps_index=self._by_key is not None)
        self._order.examine(source, record.offset)
        await self.add_record(record, normalized, source, len(line))

    async def add_record(self, record: Record, said: bytes, source: str | None, size: int) -> None:
        """Buffer a record of `size` bytes from the partition `source`; `said` identifies it."""
        if self._by_key is not None:
            self._key_order.examine(record, source)
            name = _partition_by_key(self._by_key.router, record.key, source)
        else:
            name = self._stream if source is None else await self._partition_for(source)
        if name not in self._targets:
            self._targets[name] = self._new_target(name)
        target = self._targets[name]
        self._held_bytes -= target.size
        await target.add(record, said, size)
        self._held_bytes += target.size
        if self._held_bytes >= HELD_BYTES_MAX:
            await self.send()

    async def send(self) -> None:
        """Append the buffered records of all partitions."""
        for target in self._targets.values():
            await target.send()
        self._held_bytes = 0

    def _new_target(self, name: str) -> _Target:
        if self._by_key is None:
            return _Target(self._client, name, self._count_more, self._is_again)
        return _EmptyTarget(self._client, self._by_key.partitions[name], self._count_more)

    async def _partition_for(self, source: str) -> str:
        """Return the target's partition for a record from the stream `source`, such as clicks@2."""
        if not self._partitions:
            self._partitions = [name for name, _ in await partitions_of(self._client, self._stream)]
        number, count = _partition_number(source), len(self._partitions)
        # The remainder keeps the records of a partition, and so those of a key, together.
        name = self._partitions[number % count]
        if number >= count >= self._source_count:
            rule = "all others" if count == 1 else f"partition N to N modulo {count}"
            self._print_counts(
                f"the input has more: its partition {number} goes to {name}, and likewise {rule}."
                " To keep them apart, import into a stream created with `cute stream create NAME"
                " --partitions N`"
            )
        if self._source_count not in (0, number + 1):
            self.has_several_sources = True
        self._source_count = max(self._source_count, number + 1)
        return name

    def _print_counts(self, text: str) -> None:
        count = len(self._partitions)
        has = "one partition" if count == 1 else f"{count} partitions"
        advice = f". {BY_KEY_ADVICE} ({COPY_RECIPE})" if count > 1 else ""
        click.echo(f"cute: {self._stream} has {has}, and {text}{advice}", err=True)


async def require_empty(client: AsyncClient, router: KeyRouter) -> EmptyTopic:
    """Look up the router's partitions. Raises click.ClickException if one has records.

    An import by key cannot tell which records an earlier one has appended: a partition's lines are
    often the same for different inputs, and change in the middle if the source has grown.
    """
    partitions = {}
    for name in router.partitions:
        info = partitions[name] = await client.stream(name)
        if info.log_start_offset < info.high_watermark:
            raise click.ClickException(
                f"expected an empty stream for --by-key, got records in {name}. To add records,"
                f" use `cute produce --by-key`; {_RESTART_ADVICE}"
            )
    return EmptyTopic(router, partitions)


def _partition_by_key(router: KeyRouter, key: bytes | None, source: str | None) -> str:
    """Return the key's partition. A record without a key keeps the number of its source."""
    if key is not None or source is None:
        return router.partition_for(key)
    return router.partitions[_partition_number(source) % len(router.partitions)]


def _partition_number(source: str) -> int:
    found = _PARTITION.search(source)
    return int(found[1]) if found else 0


class _OrderCheck:
    """A warning, printed once, that the offsets of one of the input's partitions descend."""

    def __init__(self) -> None:
        self._last_offsets: dict[str | None, int] = {}
        self._has_warned = False

    def examine(self, source: str | None, offset: int | None) -> None:
        """Take the next line's partition and offset; each is None if the line lacks it."""
        if self._has_warned or not isinstance(offset, int):
            return
        previous = self._last_offsets.get(source, offset)
        if offset < previous:
            self._has_warned = True
            partition = "" if source is None else f" of {source}"
            print_note(
                f"warning: the input's offsets descend: offset {offset}{partition} follows"
                f" {previous}. Records are appended in the input's order, so older values can"
                " replace newer ones, and deleted keys can return. If the input is newest first,"
                " reverse its lines, as with `tac`, and import it into an empty stream"
            )
        elif source in self._last_offsets or len(self._last_offsets) < _ORDERED_SOURCES_MAX:
            self._last_offsets[source] = offset


class _Target:
    """The part of an import that goes to one partition.

    Each batch's idempotency key is a digest of the partition's lines up to its first record. So a
    rerun finds each batch again, even if it ends earlier or later this time: a batch ends when the
    input pauses or ends.

    A slow link moves no batch's end: the batch is appended in parts. A rerun recognizes those by
    their keys, even if compaction has removed their records.

    An import that starts over, because the earlier one's records were removed, adds that one's
    first offset to its keys. So it can be resumed in turn.
    """

    def __init__(
        self, client: AsyncClient, stream: str, count_more: Counter, is_again: bool | None
    ) -> None:
        self.count = 0
        self.repeated = 0
        self.removed = 0
        """Count of the `repeated` records that the stream no longer has."""
        self.size = 0
        """Bytes of the lines that are not sent yet."""
        self._client = client
        self._stream = stream
        self._count_more = count_more
        self._part_size = TransferSize(BATCH_BYTES, default_timeout_s(client))
        self._has_appended = False
        """True once this run is past the records of earlier ones."""
        self._lines = xxhash.xxh3_128()
        self._keys: list[str] = []
        """The idempotency key for each buffered record: a digest of all lines up to and including
        its own.
        """
        self._batch: list[Record | bytes | str] = []
        self._ahead = range(0)
        """Offsets that an earlier import appended beyond the last record matched so far."""
        self._is_again = is_again
        self._suffix = ""
        """Suffix added to the idempotency keys if the import has started over; otherwise empty."""
        self._kept_from: int | None = None
        """Offset below which an earlier import's records count as removed; None until a batch of an
        earlier import is found.
        """

    async def add(self, record: Record, said: bytes, size: int) -> None:
        """Buffer a record, and send the batch once it is full.

        `size` is the input line's length in bytes, and `said` is the normalized line from
        `parse_record`.
        """
        if size >= BATCH_BYTES:  # with others it might exceed the limit of a batch
            await self.send()
        self._lines.update(said)
        self._keys.append(f"import-{self._lines.hexdigest()}")
        self._batch.append(record)
        self.size += size
        if len(self._batch) == BATCH_RECORDS or self.size >= BATCH_BYTES:
            await self.send()

    async def send(self) -> None:
        count, size = len(self._batch), self.size
        start = 0
        while start < count:
            end = start + self._part_length()
            await self._append(self._batch[start:end], self._keys[start:end])
            start = end
        self._batch, self._keys, self.size = [], [], 0
        self.count += count
        self._count_more(count, size)

    def _part_length(self) -> int:
        """Return the number of the batch's records that the next append may have."""
        size = min(self.size, BATCH_BYTES)
        if not self._has_appended or size <= self._part_size.bytes:
            return len(self._batch)
        return max(1, len(self._batch) * self._part_size.bytes // size)

    async def _append(self, batch: list[Record | bytes | str], keys: list[str]) -> None:
        known = await self._count_matching(batch, self._ahead)
        self._count_duplicates(self._ahead[:known])
        self._ahead = self._ahead[known:] if known == len(batch) else range(0)
        batch, keys = batch[known:], keys[known:]
        key = keys[0] + self._suffix if keys else ""
        while batch:
            try:
                with self._part_size.measuring():
                    there = await self._client.produce(self._stream, batch, idempotency_key=key)
            except IdempotencyConflict:
                there = await self._client.idempotency_receipt(self._stream, key)
                is_part = there.count < len(batch)
                is_same = is_part and await self._is_stored(batch[: there.count], key)
            else:
                if not there.duplicate:
                    self._has_appended = True
                    return
                is_same = True
            if self._kept_from is None and await self._choose_key_suffix(key, there.first_offset):
                key = keys[0] + self._suffix
                continue
            offsets = range(there.first_offset, there.first_offset + there.count)
            known = len(offsets) if is_same else await self._count_matching(batch, offsets)
            if known < min(len(batch), len(offsets)):  # another import had the same prefix
                key += f"-{keys[-1]}"
                continue
            self._count_duplicates(offsets[:known])
            self._ahead = offsets[known:]
            batch, keys = batch[known:], keys[known:]
            key = keys[0] + self._suffix if keys else ""

    async def _is_stored(self, records: list[Record | bytes | str], key: str) -> bool:
        """Return whether the append that has used `key` had exactly these records."""
        try:
            await self._client.produce(self._stream, records, idempotency_key=key)
        except IdempotencyConflict:
            return False
        return True

    async def _choose_key_suffix(self, key: str, first: int) -> bool:
        """Choose the idempotency key suffix after finding that an earlier import appended the batch
        with `key` at offset `first`. Return True if a suffix is needed.

        An import starts over, under a new suffix, if the earlier records were removed. Reimported
        records would follow newer ones, so by default this happens only in an empty stream.
        """
        info = await self._client.stream(self._stream)
        is_empty = info.log_start_offset == info.high_watermark
        # Compaction removes only records that newer ones replace.
        is_compacted = "compact" in str(info.config.get("cleanup.policy"))
        self._kept_from = 0 if is_compacted and not is_empty else info.log_start_offset
        while first < info.log_start_offset and not self.count:
            suffix = f"-after-{first}"
            try:
                first = (
                    await self._client.idempotency_receipt(self._stream, key + suffix)
                ).first_offset
            except UnknownIdempotencyKey:
                if self._is_again or (is_empty and self._is_again is None):
                    self._suffix = suffix
                    told = f"an earlier import into {self._stream} was removed; importing again"
                    click.echo(f"cute: {told}", err=True)
                break
            self._suffix = suffix
        return bool(self._suffix)

    def _count_duplicates(self, offsets: range) -> None:
        self.repeated += len(offsets)
        self.removed += len(offsets) - len(self._retained_offsets(offsets))

    def _retained_offsets(self, offsets: range) -> range:
        return range(max(offsets.start, self._kept_from or 0), offsets.stop)

    async def _count_matching(self, batch: list[Record | bytes | str], offsets: range) -> int:
        """Return how many leading records of `batch` equal the stream's records at `offsets`.

        Removed records cannot be compared, and count as equal.
        """
        offsets = offsets[: len(batch)]
        kept = self._retained_offsets(offsets)
        known = len(offsets) - len(kept)
        if not kept:
            return known
        async for page in self._client.read_pages(self._stream, kept.start, kept.stop):
            for record in page.records:
                if _content(record) != _content(batch[known]):
                    return known
                known += 1
        return known


class _EmptyTarget(_Target):
    """A partition that was empty when the import began, so that there is nothing to resume.

    The client gives each append a random idempotency key, which makes its own retries safe. Each
    append must directly follow the last, or it could replace another writer's newer values, or
    repeat the records of an import that began at the same time.
    """

    def __init__(self, client: AsyncClient, found: StreamInfo, count_more: Counter) -> None:
        super().__init__(client, found.name, count_more, is_again=None)
        self._stream_id = found.id
        self._next_offset = found.high_watermark

    async def _append(self, batch: list[Record | bytes | str], keys: list[str]) -> None:
        try:
            with self._part_size.measuring():
                receipt = await self._client.produce(
                    self._stream, batch, if_offset=self._next_offset, stream_id=self._stream_id
                )
        except ConditionFailed as error:
            raise click.ClickException(
                f"another writer has changed {self._stream} during the import. If that is another"
                f" import, it may still succeed; {_RESTART_ADVICE}"
            ) from error
        self._next_offset = receipt.last_offset + 1
        self._has_appended = True


def _content(record: Record | bytes | str) -> tuple[object, ...]:
    assert isinstance(record, Record)
    return record.key, record.value, *record.header_list


def _parse_object(line: bytes) -> tuple[dict[str, Any], bytes]:
    """Return the fields of a JSON line, and its normalized form. Raises InvalidRecord."""
    try:
        shape = json.loads(line)
        if isinstance(shape, dict):
            _stringify_fields(shape, line)
        encoded = json.dumps(shape, ensure_ascii=False).encode() + b"\n"
    except json.JSONDecodeError as error:
        raise InvalidRecord(f"invalid JSON at character {error.pos + 1}") from error
    except RecursionError as error:
        raise InvalidRecord("JSON is nested too deeply") from error
    except UnicodeDecodeError as error:
        raise InvalidRecord(f"invalid UTF-8 at byte {error.start + 1}") from error
    except UnicodeEncodeError as error:
        raise InvalidRecord("unpaired surrogate") from error
    except msgspec.DecodeError as error:
        raise InvalidRecord(f"invalid JSON: {error}") from error
    if not isinstance(shape, dict):
        raise InvalidRecord("expected a JSON object")
    return shape, encoded


def parse_record(line: bytes, *, keeps_index: bool = False) -> tuple[Record, bytes, str | None]:
    """Parse a JSON line into its record, its `cute export` form, and the partition it names.

    The partition is None if the line names none. With `keeps_index`, the record has the Raft index
    from the line, for `KeyOrderCheck`. Raises InvalidRecord.
    """
    try:
        if parsed := parse_kcat_line(line):
            return parsed
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        raise InvalidKcatMessage(f"kcat -J output: {error}") from error
    shape, said = _parse_object(line)
    strange = shape.keys() - FIELDS
    if strange or not shape.keys() & {"value", "value_b64"}:
        raise InvalidRecord(f"unknown field {min(strange)}" if strange else "missing value")
    source = shape["stream"] if isinstance(shape.get("stream"), str) else None
    index = shape["index"] if keeps_index and isinstance(shape.get("index"), int) else None
    try:
        if isinstance(shape.get("timestamp"), str):
            shape["timestamp"] = parse_moment(shape["timestamp"])
        if "offset" not in shape:
            _check_time(shape.get("timestamp"))
        given = decode_record(shape)
        # With its offset it stays a copy, whose headers the client leaves as they are.
        record = msgspec.structs.replace(build_record(given), offset=given.offset, index=index)
        return record, said, source
    except MalformedResponse as error:
        reasons = {binascii.Error: "invalid base64", AttributeError: "headers must be an object"}
        raise InvalidRecord(reasons.get(type(error.__cause__), str(error.__cause__))) from error
    except (TypeError, ValueError) as error:
        raise InvalidRecord(str(error)) from error


def _stringify_fields(shape: dict[str, object], line: bytes) -> None:
    """Replace a `key` or `value` field that is neither a string nor null by its original JSON text,
    so that numbers keep all their digits.
    """
    others = [name for name in ("key", "value") if not isinstance(shape.get(name), str | None)]
    if others:
        texts = msgspec.json.decode(line, type=dict[str, msgspec.Raw])
        shape |= {name: bytes(texts[name]).decode() for name in others}


def _check_time(ms: object) -> None:
    """Raise ValueError for a time that seems to be in seconds.

    Called only for records without an offset: the others come from a stream, with their times.
    """
    if isinstance(ms, int) and is_ambiguous_number(ms):
        wanted = 'expected ms since 1970, or seconds as "@1735045200"'
        raise ValueError(f"timestamp {ms} is {moment_text(ms)}: {wanted}")
