"""Notifications to systemd: readiness, watchdog and status.

The protocol is one datagram of lines to the socket that NOTIFY_SOCKET names (sd_notify(3)). Without
that variable nothing is sent.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from typing import Final

REPORT_S: Final = 2.0
"""Interval of watchdog and status notifications; shorter than the unit's watchdog timeout."""


class ServiceManager:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "")

    def notify(self, *lines: str) -> None:
        """Send `lines`, each a NAME=value. Errors are ignored."""
        if not self._address:
            return
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as there:
            there.setblocking(False)
            with contextlib.suppress(OSError):
                there.sendto("\n".join(lines).encode(), address)

    async def report(self, condition: Callable[[], str]) -> None:
        """Periodically send systemd a watchdog keep-alive, with `condition()` as the status.

        Returns at once without NOTIFY_SOCKET.
        """
        while self._address:
            self.notify("WATCHDOG=1", f"STATUS={condition()}")
            await asyncio.sleep(REPORT_S)
