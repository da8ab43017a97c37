"""Notifications to systemd: readiness, watchdog and status.

The protocol is one datagram of lines to the socket that NOTIFY_SOCKET names (sd_notify(3)). Without
that variable nothing is sent.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Mapping
from typing import Final

logger = logging.getLogger(__name__)

REPORT_S: Final = 2.0
"""Interval of watchdog and status notifications; shorter than the unit's watchdog timeout."""


class ServiceManager:
    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "")
        self._unsent: dict[str, str] = {}
        """The newest line of each name that systemd has not got."""

    def notify(self, *lines: str) -> None:
        """Send `lines`, each a NAME=value. After an error, they go with the next notification."""
        if not self._address:
            return
        has_failed_before = bool(self._unsent)
        self._unsent |= {line.partition("=")[0]: line.replace("\n", " ") for line in lines}
        if "STOPPING" in self._unsent:
            self._unsent.pop("READY", None)
        try:
            self._send("\n".join(self._unsent.values()))
        except OSError as error:
            if not has_failed_before:
                logger.warning("cannot notify systemd; retrying", extra={"error": str(error)})
        else:
            self._unsent.clear()

    def _send(self, message: str) -> None:
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as there:
            there.setblocking(False)
            there.sendto(message.encode(errors="replace"), address)

    async def report(self, condition: Callable[[], str]) -> None:
        """Periodically send systemd a watchdog keep-alive, with `condition()` as the status.

        Returns at once without NOTIFY_SOCKET.
        """
        while self._address:
            self.notify("WATCHDOG=1", f"STATUS={condition()}")
            await asyncio.sleep(REPORT_S)
