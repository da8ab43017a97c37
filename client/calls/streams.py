"""The calls of a client that concern streams as a whole."""

from __future__ import annotations

from collections.abc import Mapping

from ..answers.streams import StreamInfo, log_start_from, stream_info_from, streams_from
from ..arguments import checked_config, checked_count, checked_stream
from ..errors import UnknownStream
from ..partitions import partition_of
from ..protocol import wire
from ..transport.call import Call
from .base import Calls


class StreamCalls(Calls):
    """The part of `AsyncClient` that makes, alters and removes streams."""

    async def create_stream(
        self,
        name: str,
        config: Mapping[str, int | str | bool] | None = None,
        *,
        partitions: int | None = None,
        timeout: float | None = None,
    ) -> StreamInfo:
        """Create a stream; fine if it exists, and each setting is what it is now or was when the
        stream was made. Else StreamExists, whose `differs` says which are not.

        `partitions` says how many Kafka's clients share out among consumers, up to 1,000.
        """
        shape: dict[str, object] = {"config": checked_config({} if config is None else config)}
        if partitions is not None:
            shape["partitions"] = checked_count("partitions", partitions, least=1)
        call = Call("PUT", _stream_path(name), body=wire.json_body(shape), writes=True)
        return await self._caller.call(call, self._attempts(timeout), stream_info_from)

    async def stream(self, name: str, *, timeout: float | None = None) -> StreamInfo:
        """Return a stream's settings, offsets and size. Raises UnknownStream."""
        call = Call("GET", _stream_path(name))
        return await self._caller.call(call, self._attempts(timeout), stream_info_from)

    async def streams(self, *, timeout: float | None = None) -> list[StreamInfo]:
        """Return all streams, each as `stream` returns it."""
        call = Call("GET", wire.path_of("v1", "streams"))
        return await self._caller.call(call, self._attempts(timeout), streams_from)

    async def partition(
        self, stream: str, key: bytes | str, *, timeout: float | None = None
    ) -> str:
        """Return the name of the partition of `stream` into which Kafka's clients put a key.

        Whoever appends there, too, keeps the order of the key's records. Java's clients, aiokafka
        and kafka-python choose it so, confluent-kafka with `partitioner=murmur2_random`. A stream
        without partitions is its own. Raises UnknownStream.
        """
        if not isinstance(key, bytes | str):
            raise TypeError(f"key: bytes or str is wanted, not {type(key).__name__}")
        names = (await self.stream(stream, timeout=timeout)).partitions or [stream]
        return names[partition_of(key.encode() if isinstance(key, str) else key, len(names))]

    async def alter_stream(
        self,
        name: str,
        config: Mapping[str, int | str | bool],
        *,
        timeout: float | None = None,
    ) -> StreamInfo:
        """Change the settings in `config`; the others stay. Raises UnknownStream."""
        body = wire.json_body({"config": checked_config(config)})
        call = Call("PATCH", _stream_path(name), body=body, writes=True)
        return await self._caller.call(call, self._attempts(timeout), stream_info_from)

    async def trim(self, stream: str, before: int, *, timeout: float | None = None) -> int:
        """Remove the records below `before`, for ever; return the log start offset.

        That is larger if more was removed already. Raises UnknownStream, BeyondHighWatermark.
        """
        body = wire.json_body({"before": checked_count("before", before)})
        path = wire.path_of("v1", "streams", checked_stream(stream), "trim")
        call = Call("POST", path, body=body, writes=True)
        return await self._caller.call(call, self._attempts(timeout), log_start_from)

    async def delete_stream(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a stream with all its records. Raises UnknownStream."""
        attempts = self._attempts(timeout)
        try:
            call = Call("DELETE", _stream_path(name), writes=True)
            await self._caller.call(call, attempts, lambda body: None)
        except UnknownStream:
            # The repeat of a deletion that was carried out finds nothing any more.
            if not attempts.unanswered:
                raise


def _stream_path(name: str) -> str:
    return wire.path_of("v1", "streams", checked_stream(name))
