"""Appending records from lines of JSON, without repeating those of an earlier import."""

from __future__ import annotations

import binascii
import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from typing import Any, NamedTuple

import click
import msgspec

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.internal import key_route, require_latest_state, treat_trace_headers_as_data
from cute_logger.client.models.descriptions import StreamInfo, as_stored
from cute_logger.client.protocol.wire import MalformedResponse, decode_record
from cute_logger.client.record import Record, build_record
from cute_logger.client.transport.routes import Route
from cute_logger.common.moments import is_ambiguous_number, moment_text, parse_moment
from cute_logger.common.partitioners import DEFAULT_PARTITIONER, Partitioner
from cute_logger.common.partitions import number_at_end, public_name, stored_name
from cute_logger.replication.model.partitions import COPY_RECIPE
from cute_logger.replication.state.settings import partitioner_of
from cute_logger.storage.spooled_merge import SpooledMerge

from ...admin.keys import require_whole_stream
from ...admin.selection import is_topic, required_topics
from ...admin.state_streams import is_compacted
from ...copying import HELD_BYTES_MAX, BufferedKeys, ConcurrentAppends
from ...formats.columns import FIELDS
from ...formats.kcat import parse_kcat_line
from ..shared.changes import print_note
from ..shared.output import Counter
from ..shared.storage_errors import report_errors
from .key_hashes import InputHashCheck
from .key_order import KeyOrderCheck, KeysOutOfOrder
from .skipped_keys import SkippedKeys
from .targets import BATCH_BYTES, RESTART_ADVICE, CannotResume, EmptyTarget, Target

BY_KEY_ADVICE = (
    "To send each key to its partition, import into an empty stream with --by-key. These records"
    " stay where they are"
)
_RESUME_ADVICE = "to resume, run the import again with the same, complete input"
_ORDERED_SOURCES_MAX = 100_000
"""Maximum number of the input's partitions whose first line is compared with earlier imports."""


class InvalidRecord(ValueError):
    """A line is not a valid record; the message says why."""


class InvalidKcatMessage(InvalidRecord):
    """A line of `kcat -J` cannot be imported, and no conversion would help."""


class EmptyTopic(NamedTuple):
    """The target of an import by key, as `require_empty` has found it."""

    route: Route
    """Its names are the stored ones."""
    partitions: Mapping[str, StreamInfo]
    is_undecided: bool
    """True if neither the topic nor the user has chosen a partitioner."""


class ImportRun:
    """One run of `cute import`. A line that names a source partition is appended to the target
    stream's partition with the same number. Each key's records are stored in the input's order.
    """

    def __init__(
        self,
        client: AsyncClient,
        stream: str,
        count_more: Counter,
        *,
        is_again: bool | None = None,
        by_key: EmptyTopic | None = None,
        checks_order: bool = True,
    ) -> None:
        """With `is_again`, start over if an earlier import's first record has been removed.

        If it is None, do so only in an empty stream. With `by_key`, keys choose the partitions, and
        no earlier import is resumed. With `checks_order`, a key's older record must not follow a
        newer one.
        """
        self._is_again = is_again
        self._by_key = by_key
        self._client = client
        treat_trace_headers_as_data(client)  # in a file they tell records apart
        self._stream = stream
        self._count_more = count_more
        self._targets: dict[str, Target] = {}
        self._partitions: list[StreamInfo] = []
        """The target stream's partitions, as found; empty until an input line names a source
        partition.
        """
        self._begun: set[int] = set()
        """Numbers of the input's partitions whose first line was seen."""
        self._source_count = 0
        """Lower bound of the source stream's partition count, inferred from the lines read so far.
        """
        self._held_bytes = 0
        self._buffered_keys = BufferedKeys[str]()
        self._sender = ConcurrentAppends()
        self._key_order = KeyOrderCheck(is_by_key=by_key is not None) if checks_order else None
        self._skipped = SkippedKeys(client)
        self._is_undecided = by_key is not None and by_key.is_undecided
        """True until the first append has fixed the topic's partitioner."""
        self._hashes = InputHashCheck(stream) if self._is_undecided else None
        self._waiting: SpooledMerge[None] | None = None
        """The records that may not be sent yet, because `_hashes` can still refuse the input."""
        self._resources = ExitStack()
        self._has_checked_keys = False
        self.changed_count = 0
        """Count of keys whose record was skipped, although the stream has changed them since."""
        self.restored_count = 0
        """Count of such keys whose record was appended again instead."""
        self.present_count = 0
        """Count of lost records that were not added, because the stream has them again."""
        self.trimmed_count = 0
        """Count of the `present_count` records that a trim or retention has removed since."""
        self.create_target: Callable[[str, Counter], Target] | None = None
        """The maker of a partition's target, if its appends need conditions."""
        self.outdated_count = 0
        """Count of lost records that were not added, because their keys have newer writes."""
        self.has_several_sources = False
        """Whether the input has records of more than one partition, as a topic's export does."""

    @property
    def count(self) -> int:
        """Count of records that this or an earlier import appended."""
        return self.present_count + sum(target.count for target in self._targets.values())

    @property
    def duplicate_count(self) -> int:
        """Count of records that an earlier import appended, and that the stream still has."""
        repeated = sum(target.repeated for target in self._targets.values())
        return self.present_count + repeated - self.removed - self.restored_count

    @property
    def removed(self) -> int:
        """Count of records that an earlier import appended, and that were removed since."""
        return self.trimmed_count + sum(target.removed for target in self._targets.values())

    @contextmanager
    def report_on_failure(self) -> Iterator[None]:
        """Enclose the import; report how many records were imported if it ends early."""
        try:
            with closing(self._skipped), self._resources:
                yield
        except CannotResume:
            raise
        except KeysOutOfOrder:
            if self.count:
                print_note(f"{self.count} records were imported before this error")
            raise
        except BaseException:
            if self.count:
                advice = _RESUME_ADVICE if self._by_key is None else RESTART_ADVICE
                click.echo(f"cute: at least {self.count} records were imported; {advice}", err=True)
            raise
        if 0 < self._source_count < len(self._partitions):
            self._print_counts(
                f"the input has records for the first {self._source_count} only. If its source had"
                " fewer partitions, Kafka clients will map some keys to other partitions"
            )

    @property
    def has_begun(self) -> bool:
        return bool(self._targets) or self._waiting is not None

    async def add(self, line: bytes) -> None:
        """Buffer a line's record until `send` or a full batch. Raises InvalidRecord."""
        record, normalized, source = parse_record(line, keeps_index=True)
        await self.add_record(record, normalized, source, len(line))

    async def add_record(self, record: Record, said: bytes, source: str | None, size: int) -> None:
        """Buffer a record of `size` bytes from the partition `source`; `said` identifies it."""
        if self._hashes is not None and source is not None:
            self._hashes.examine(record.key, number_at_end(source))
        if self._by_key is not None:
            name = _partition_by_key(self._by_key.route, record.key, source)
        elif source is None:
            name = stored_name(self._stream)
            if record.key is not None and not self._has_checked_keys:
                await self._check_unrouted_keys()
        else:
            name = await self._partition_for(source, said)
        if self._key_order is not None:
            is_table = bool(self._partitions) and is_compacted(self._partitions[0])
            self._key_order.examine(record, source, name, is_compacted=is_table)
        # An input without partitions shows no hash, so it would wait in vain.
        if self._hashes is not None and (source is not None or self._waiting is not None):
            if self._hashes.is_open:
                self._add_waiting(record, name, size)
                return
            await self._release_waiting()
        await self._buffer(record, said, name, size)

    def _add_waiting(self, record: Record, name: str, size: int) -> None:
        """Keep a record in a temporary file: a dump can have its whole first partition first."""
        if self._waiting is None:
            self._waiting = self._resources.enter_context(SpooledMerge[None]())
        offset = None if record.offset is None else 0  # it only marks the record as a copy
        fields = record.value, record.key, record.timestamp, offset, record.header_list
        with report_errors():
            self._waiting.add(None, (0, 0), msgspec.msgpack.encode((name, size, *fields)))

    async def _release_waiting(self) -> None:
        """Buffer the records that have waited for the check of the input's hash."""
        waiting, self._waiting, self._hashes = self._waiting, None, None
        if waiting is None:
            return
        with waiting, report_errors():
            for _, _, encoded in waiting.items():
                name, size, value, key, timestamp, offset, pairs = msgspec.msgpack.decode(encoded)
                record = Record(value, key, None, timestamp, offset, [*map(tuple, pairs)])
                await self._buffer(record, b"", name, size)  # an import by key resumes nothing

    async def _buffer(self, record: Record, said: bytes, name: str, size: int) -> None:
        """Add a record to the buffer of the partition `name`, and send the full buffers."""
        if holder := self._buffered_keys.other_holder(record.key, name):
            self._targets[holder].count_cut(int(self._partitions[0].config["dedupe.max.entries"]))
            await self._send_partition(holder)
            self._buffered_keys.release(holder)  # records that still wait are stored, or refused
        target = self._target(name)
        if size >= BATCH_BYTES:  # with others it might exceed the limit of a batch
            await self._send_partition(name, is_last=True)
        target.add(record, said, size)
        self._buffered_keys.add(record.key, name)
        self._held_bytes += size
        if target.is_full:
            await self._send_partition(name)
        if self._held_bytes >= HELD_BYTES_MAX:
            await self.send()

    async def _check_unrouted_keys(self) -> None:
        """Say that a topic's first partition gets all keys; refuse that if it is compacted."""
        self._has_checked_keys = True
        await require_latest_state(self._client)
        if not await is_topic(self._client, self._stream):
            return
        unrouted = (
            f"the input names no partitions, so all its keys go to {public_name(self._stream)}"
        )
        if is_compacted(await self._client.stream(self._stream)):
            raise click.ClickException(
                f"{unrouted}. In a compacted topic, later values and tombstones would then not"
                " replace them. To send each key to its partition, use --by-key for an empty topic,"
                f" or `cute produce`. To fill only the first partition, name"
                f" {public_name(self._stream)}"
            )
        print_note(f"{unrouted}. {BY_KEY_ADVICE}")

    async def announce(self, source: str, said: bytes) -> None:
        """Take the first record of the partition `source` ahead of time, in the input's order.

        Raises CannotResume, which may otherwise come after other partitions' records were appended.
        """
        if self._by_key is None:
            await self._partition_for(source, said)

    async def send(self, *, is_last: bool = False) -> None:
        """Append the buffered records of all partitions. `is_last` is for the input's end.

        Nothing is sent while the input's hash can still be refused.
        """
        if is_last and self._hashes is not None:
            self._hashes.finish()
            await self._release_waiting()
        if self._waiting is not None:
            return
        sizes = {name: target.size for name, target in self._targets.items() if target.size}
        if self._by_key is None:
            for name in sizes:
                await self._send_partition(name, is_last=is_last)
        else:
            await self._sender.send(
                (size, partial(self._send_partition, name)) for name, size in sizes.items()
            )

    async def check_skipped_keys(self) -> None:
        """Compare the skipped records' keys with a compacted stream, after the last `send`.

        With `is_again`, append the input's last record of each key that has changed since.
        """
        self.changed_count = await self._skipped.count_changed()
        if self._is_again:
            await self._skipped.restore_changed()
            self.restored_count, self.changed_count = self.changed_count, 0

    async def _send_partition(self, name: str, *, is_last: bool = False) -> None:
        if self._is_undecided:
            self._is_undecided = False
            await key_route(self._client, self._stream)
        target = self._targets[name]
        size = target.size
        await target.send(is_last=is_last)
        self._held_bytes -= size - target.size
        if not target.size:
            self._buffered_keys.release(name)

    def _target(self, name: str) -> Target:
        if name not in self._targets:
            self._targets[name] = self._new_target(name)
        return self._targets[name]

    def _new_target(self, name: str) -> Target:
        if self._by_key is None and self.create_target is not None:
            return self.create_target(name, self._count_more)
        if self._by_key is None:
            return Target(self._client, name, self._count_more, self._is_again, self._skipped)
        return EmptyTarget(
            self._client, self._by_key.partitions[name], self._count_more, self._skipped
        )

    async def _partition_for(self, source: str, said: bytes) -> str:
        """Return the target's partition for the line `said` from `source`, such as clicks@2."""
        if not self._partitions:
            await require_latest_state(self._client)
            self._partitions = await describe_partitions(self._client, self._stream)
        number = number_at_end(source)
        # The remainder keeps the records of a partition together.
        partition = self._partitions[number % len(self._partitions)]
        if number not in self._begun:
            if len(self._begun) < _ORDERED_SOURCES_MAX:
                self._begun.add(number)
                await self._target(partition.name).begin_source(number, said, partition)
            self._count_source(number, partition.name)
        return partition.name

    def _count_source(self, number: int, name: str) -> None:
        """Note that the input has the partition `number`, whose records go to `name`."""
        count = len(self._partitions)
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

    def _print_counts(self, text: str) -> None:
        count = len(self._partitions)
        has = "one partition" if count == 1 else f"{count} partitions"
        advice = f". {BY_KEY_ADVICE} ({COPY_RECIPE})" if count > 1 else ""
        click.echo(f"cute: {self._stream} has {has}, and {text}{advice}", err=True)


async def describe_partitions(client: AsyncClient, stream: str) -> list[StreamInfo]:
    """Return a stream's partitions in order, or the one that it names, under their stored names.

    Raises UnknownStream.
    """
    info = await client.stream(stream)
    partitions = (await required_topics(client, stream))[stream] if info.partitions else [info]
    return [*map(as_stored, partitions)]


async def require_empty(
    client: AsyncClient, stream: str, partitioner: Partitioner | None
) -> EmptyTopic:
    """Look up the stream's partitions. Raises click.ClickException if one has records.

    An import by key cannot tell which records an earlier one has appended: a partition's lines are
    often the same for different inputs, and change in the middle if the source has grown.
    """
    require_whole_stream(stream)
    await require_latest_state(client)
    partitions = {info.name: info for info in await describe_partitions(client, stream)}
    for name, info in partitions.items():
        if info.log_start_offset < info.high_watermark:
            raise click.ClickException(
                f"expected an empty stream for --by-key, got records in {name}. To add records,"
                f" use `cute produce`; {RESTART_ADVICE}"
            )
    chosen = partitioner or partitioner_of(partitions[stream].config)
    route = Route(chosen or DEFAULT_PARTITIONER, [*partitions])
    return EmptyTopic(route, partitions, is_undecided=chosen is None and len(partitions) > 1)


def _partition_by_key(route: Route, key: bytes | None, source: str | None) -> str:
    """Return the key's partition. A record without a key keeps the number of its source."""
    if key is not None or source is None:
        return route.partition_for(key)
    return route.partitions[number_at_end(source) % len(route.partitions)]


def _parse_object(line: bytes) -> tuple[dict[str, Any], bytes]:
    """Return the fields of a JSON line, and its normalized form. Raises InvalidRecord."""
    try:
        shape = json.loads(line)
        if isinstance(shape, dict):
            _stringify_fields(shape, line)
            if isinstance(source := shape.get("stream"), str):
                shape["stream"] = stored_name(source)  # as in the lines of earlier imports
        encoded = json.dumps(shape, ensure_ascii=False).encode() + b"\n"
    except json.JSONDecodeError as error:
        raise InvalidRecord(f"invalid JSON at character {error.pos + 1}") from error
    except RecursionError as error:
        raise InvalidRecord("JSON is nested too deeply") from error
    except UnicodeDecodeError as error:
        raise InvalidRecord(
            f"invalid UTF-8 at byte {error.start + 1}; for another encoding, add --rows and"
            " --encoding"
        ) from error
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
