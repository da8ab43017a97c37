"""Fetch: stored batches, converted where Kafka's clients did not write them.

A Fetch waits for more records only while no other request waits behind it.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from ....common.units import MiB
from ....replication.errors import BeyondHighWatermark
from ....replication.state.stream import Stream
from ....replication.types import ReadResult, StreamInfo
from ....storage.batches.batch import BATCH_BYTES_MAX, Batch
from ....storage.batches.codec import CODEC_KAFKA
from ....storage.batches.kafka_batch import kafka_parts
from ....storage.filesystem import Buffer
from ...requests.admission.turns import PAGE_US
from ...requests.problems import Problem
from ..calls import Call
from ..protocol.errors import FENCED_LEADER_EPOCH, Refusal, refusal_of
from ..protocol.fields import Values

BYTES_MAX: Final = 4 * MiB
"""Limit of one answer; the first batch is always whole, however large."""
WAIT_S_MAX: Final = 60.0
_BARRIER_S: Final = 1.0
_LINGER_S: Final = 0.005
"""Pause between two reads for a client whose `bytes_min` is not reached."""
_INLINE_RECORDS: Final = 200
"""Most records that are converted to a Kafka batch on the event loop; more go to a thread."""


async def fetch(call: Call) -> Values:
    """Return once there are `bytes_min` bytes, an error, or the wait is over.

    An empty answer is always right, and the client asks again. So the wait also ends for a request
    behind it, such as a heartbeat, which must not wait for records.
    """
    context, bytes_min = call.broker.context, call.fields["bytes_min"]
    loop = asyncio.get_running_loop()
    deadline = loop.time() + min(call.fields["wait_ms"] / 1000, WAIT_S_MAX)
    while True:
        reading = _Reading(call)
        await reading.take()
        left_s = deadline - loop.time()
        if reading.is_over or call.held_bytes >= bytes_min or left_s <= 0 or call.is_pressed:
            call.caller.charge(call.held_bytes)
            return {"topics": reading.topics}
        reading.topics.clear()
        context.answers.give_back(call.held_bytes)
        call.held_bytes = 0
        with context.waiting(call.transport, call.caller):
            if not reading.has_more():
                reads = context.live_replica().reads
                await call.pause(reads.wait_changed(list(reading.ends), left_s))
            if bytes_min > 1:
                await asyncio.sleep(min(_LINGER_S, left_s))


class _Reading:
    """One read of all partitions that a Fetch names."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._context = call.broker.context
        self._reads = self._context.live_replica().reads
        self.topics: list[Values] = []
        self.is_over = False
        """Whether a partition has an error, which ends the wait."""
        self.ends: dict[str, int] = {}
        """High watermarks by stream name."""

    def has_more(self) -> bool:
        """Return whether anything was appended since the read."""
        return any(
            self._reads.stream(name).high_watermark != end for name, end in self.ends.items()
        )

    async def take(self) -> None:
        for topic in self._call.fields["topics"]:
            partitions = [await self._answer(topic, each) for each in topic["partitions"]]
            self.topics.append(topic | {"partitions": partitions})

    async def _answer(self, topic: Values, partition: Values) -> Values:
        answer: Values = {"index": partition["index"]}
        try:
            name = self._call.name_of(topic)
            stream = self._call.broker.topics.stream_of(name, partition["index"])
            self._call.check("read", stream=stream)
            try:
                await self._read(answer, stream, partition)
            except Exception as error:
                if not isinstance(error, Refusal):
                    self._context.note_read_error(stream, error)
                raise
        except Exception as error:
            self.is_over = True
            answer["error"] = refusal_of(error).number
        return answer

    async def _read(self, answer: Values, stream: str, partition: Values) -> None:
        self._call.broker.check_leading()  # a follower does not know how far it is behind
        found = self._reads.find(stream)
        epochs, term = found.epochs, self._context.live_replica().status.term
        last, offset = partition["fetched_epoch"], partition["offset"]
        is_astray = last >= 0 and epochs.is_foreign(last, offset, term, found.log_start_offset)
        if is_astray or epochs.is_former(partition["leader_epoch"]):
            # The client then learns the current epoch, and checks its position.
            raise Refusal(FENCED_LEADER_EPOCH, f"{stream} was made anew, or restored")
        room = min(BYTES_MAX, self._call.fields["bytes_max"]) - self._call.held_bytes
        if self._call.held_bytes and room <= 0:
            answer |= _bounds_of(self._reads.stream(stream))
            return
        bytes_max = max(min(room, partition["bytes_max"]), 0)
        result = await self._result(found, partition["offset"], bytes_max)
        self.ends[stream] = result.high_watermark
        parts = [
            part
            for batch in result.batches
            for part in await _parts_of(batch, found.epochs.of(batch.term))
        ]
        answer |= _bounds_of(result)
        # A batch counts as the smallest budget at most, or the largest could never be read.
        size = min(sum(map(len, parts)), BATCH_BYTES_MAX)
        try:
            self._context.answers.take(size, size)
        except Problem:
            return  # as if nothing were there yet: it is read again soon
        self._context.turns.spend(PAGE_US)
        self._call.held_bytes += size
        answer["records"] = parts

    async def _result(self, stream: Stream, offset: int, bytes_max: int) -> ReadResult:
        read = partial(self._reads.read, stream.name, offset, stream_id=stream.identity)
        try:
            return await read(bytes_max=bytes_max)
        except BeyondHighWatermark:
            # A new leader may not have applied yet what its predecessor acknowledged. To say that
            # the offset does not exist would send the reader back to the stream's beginning.
            await self._reads.barrier(timeout_s=_BARRIER_S)
            return await read(bytes_max=bytes_max)


def _bounds_of(stream: ReadResult | StreamInfo) -> Values:
    return {
        "high_watermark": stream.high_watermark,
        "stable_offset": stream.high_watermark,
        "log_start_offset": stream.log_start_offset,
    }


async def _parts_of(batch: Batch, leader_epoch: int) -> tuple[Buffer, Buffer]:
    if batch.codec == CODEC_KAFKA or batch.count <= _INLINE_RECORDS:
        return kafka_parts(batch, leader_epoch)
    return await asyncio.to_thread(kafka_parts, batch, leader_epoch)
