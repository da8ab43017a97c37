"""Waking up librdkafka producers that are stuck waiting for a group's coordinator.

Once librdkafka 2.16 has seen each node go down, it drops its handles of all of them and starts over
from its bootstrap servers. But its cache of group coordinators keeps the old handle. So after its
next AddOffsetsToTxn it waits, beyond every timeout, for a connection that is never opened. It asks
for the coordinator again only when one of its connections opens or closes, so the node closes one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from .transactions import Holder

PATIENCE_S = 2.0
"""Wait for TxnOffsetCommit before closing the connection; librdkafka ignores a close within 1 s."""


class WakeUps:
    """Timers for the producers that have sent AddOffsetsToTxn but no TxnOffsetCommit yet."""

    def __init__(self) -> None:
        self._timers: dict[Holder, asyncio.TimerHandle] = {}

    def start(self, holder: Holder, close: Callable[[str], None]) -> None:
        """Call `close` with the reason after `PATIENCE_S`, unless `cancel` comes first."""

        def wake_up() -> None:
            del self._timers[holder]
            close("TxnOffsetCommit did not arrive: forcing librdkafka to look up the coordinator")

        self.cancel(holder)
        self._timers[holder] = asyncio.get_running_loop().call_later(PATIENCE_S, wake_up)

    def cancel(self, holder: Holder) -> None:
        if holder in self._timers:
            self._timers.pop(holder).cancel()
