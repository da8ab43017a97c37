"""Streaming of a Produce request that exceeds the body limit, as a series of small requests.

Some clients put their whole backlog for all partitions into one request. Each of its batches
becomes a request of its own as it arrives, with its own share of the body budget, so memory use
does not depend on the total size. A last request without batches follows, and all get one response.

If the request is truncated or malformed, its first batches may be appended, as with any request
whose response is lost.
"""

from __future__ import annotations

from typing import Final

from ...common.units import KiB, MiB
from ...storage.batches.kafka import KAFKA_HEADER_SIZE
from ...storage.filesystem import Buffer
from .protocol.envelope import OTHERS_BYTES_MAX, SIZE, Request, encode_response, parse_produce_head
from .protocol.fields import KINDS, MEMBERS_MAX, MalformedRequest, Reader, Values
from .receive_buffer import ReceiveBuffer

REQUEST_BYTES_MAX: Final = 100 * MiB
"""Maximum size of a Produce request: Kafka's default for `socket.request.max.bytes`."""
NAMED_MAX: Final = 1_000
"""Maximum number of per-record errors listed in one Produce response."""
_WINDOW_BYTES: Final = 64 * KiB
"""Maximum bytes of topic names and other fields between two batches of a Produce request."""


class LongProduce:
    """A parser that splits an oversized Produce into sub-requests, and merges their responses.

    `next_size` and `build_request` must be called alternately, and `respond` once for each small
    request, in order. The limits on array elements and on field bytes apply to the whole request.
    """

    def __init__(self, size: int, batch_bytes_max: int) -> None:
        self.left = size
        """Bytes of the request that are not consumed yet."""
        self.is_read = False
        """Whether the final sub-request has been created."""
        self._batch_bytes_max = batch_bytes_max
        self._head: Request | None = None
        self._topic: str | None = None
        self._topics_left = self._partitions_left = 0
        self._members_left, self._field_bytes_left = MEMBERS_MAX, OTHERS_BYTES_MAX
        self._partition: Values | None = None
        """Partition index and size of the batch being received; None after the last batch."""
        self._skipped = 0
        """Remaining bytes of an oversized batch, which are discarded as they arrive."""
        self._pending = 0
        self._responses: list[Values] = []
        self._names_left = NAMED_MAX

    def next_size(self, received: ReceiveBuffer) -> int | None:
        """Consume the fields before the next batch; return the bytes to pass to `build_request`.

        Returns None until the fields have arrived. Raises MalformedRequest.
        """
        skipped = min(self._skipped, received.size)
        received.take(skipped)
        self._skipped -= skipped
        self.left -= skipped
        window = None if self._skipped else received.peek(min(self.left, _WINDOW_BYTES))
        if window is None:
            return None
        reader = Reader(window)
        self._partition = self._read_partition(reader)
        received.take(reader.at)
        self.left -= reader.at
        self._field_bytes_left -= reader.at
        if self._field_bytes_left < 0:
            raise MalformedRequest(
                f"Produce fields other than records exceed {OTHERS_BYTES_MAX} bytes"
            )
        if self._partition is None:
            if self.left:
                raise MalformedRequest(f"{self.left} trailing bytes after a Produce request")
            return 0
        size: int = self._partition["size"]
        if size > self.left:
            raise MalformedRequest(
                f"batch of {size} bytes exceeds the {self.left} bytes left in the Produce request"
            )
        if size > self._batch_bytes_max:  # its header tells the handler whose batch it refuses
            self._skipped = size - KAFKA_HEADER_SIZE
        return size - self._skipped

    def _read_partition(self, reader: Reader) -> Values | None:
        if self._head is None:
            self._head = parse_produce_head(reader)
            self._topics_left = self._read_count(reader)
        else:
            reader.set_version(self._head.version, self._head.message.flexible)
            reader.skip_tags()  # of the partition before
        while not self._partitions_left:
            if self._topic is not None:
                reader.skip_tags()
            if not self._topics_left:
                reader.skip_tags()
                return None
            self._topics_left -= 1
            self._topic = KINDS["text"].read(reader)
            self._partitions_left = self._read_count(reader)
        self._partitions_left -= 1
        return {"index": KINDS["int32"].read(reader), "size": max(reader.length(SIZE), 0)}

    def _read_count(self, reader: Reader) -> int:
        count = reader.length(SIZE)
        if not 0 <= count <= self._members_left:
            raise MalformedRequest(f"invalid array length {count} in a Produce request")
        self._members_left -= count
        return count

    def build_request(self, records: bytes) -> Request:
        """Build the sub-request for `records`, whose size `next_size` returned."""
        assert self._head is not None
        self.left -= len(records)
        self._pending += 1
        self.is_read = self._partition is None
        topics = []
        if self._partition is not None:
            topics = [{"name": self._topic, "partitions": [self._partition | {"records": records}]}]
        return self._head._replace(fields=self._head.fields | {"topics": topics})

    def respond(self, values: Values | None) -> list[Buffer]:
        """Collect a sub-request's response; after the last one, return the merged response."""
        assert self._head is not None
        self._pending -= 1
        if values is None:
            return []
        for topic in values["topics"]:
            for partition in topic["partitions"]:
                wrong = partition.get("wrong_records", [])
                del wrong[self._names_left :]
                self._names_left -= len(wrong)
            if self._responses and self._responses[-1]["name"] == topic["name"]:
                self._responses[-1]["partitions"] += topic["partitions"]
            else:
                self._responses.append(topic)
        if self._pending or not self.is_read:
            return []
        return encode_response(self._head, {"topics": self._responses})
