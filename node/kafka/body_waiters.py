"""The requests that wait for room in the body budget, and that later ones must not overtake.

A producer with several requests in flight has its next one ready whenever its previous one frees
room. It would get that room every time, before any waiting connection has tried again.
"""

from __future__ import annotations

from collections.abc import Hashable


class BodyWaiters:
    def __init__(self) -> None:
        self._sizes: dict[str | None, dict[Hashable, int]] = {}
        """The size of each waiting connection's request, by the connection's latest stream."""
        self._streams: dict[Hashable, str | None] = {}

    def add(self, connection: Hashable, stream: str | None, size: int) -> None:
        self._streams[connection] = stream
        self._sizes.setdefault(stream, {})[connection] = size

    def discard(self, connection: Hashable) -> None:
        if connection not in self._streams:
            return
        stream = self._streams.pop(connection)
        del self._sizes[stream][connection]
        if not self._sizes[stream]:
            del self._sizes[stream]

    def would_overtake(self, stream: str | None, size: int) -> bool:
        """Return whether room for `size` bytes would also suit the stream's latest waiter."""
        return stream in self._sizes and next(reversed(self._sizes[stream].values())) <= size
