"""Real journal files, written by systemd-journal-remote."""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
from pathlib import Path
from typing import Any

WRITER = shutil.which(
    "systemd-journal-remote", path=f"{os.environ['PATH']}:/usr/lib/systemd:/lib/systemd"
)
"""PATH comes first, so that it selects the version of both this program and `journalctl`."""


class JournalFiles:
    """A folder for `journalctl --directory`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.boot = folder, 1
        self.us = 1_738_324_800_000_000
        """Time of the last entry. Each one adds a millisecond."""

    def write(
        self, *messages: str | bytes, unit: str = "shop", file: str = "a", **fields: object
    ) -> None:
        """Add a service's lines. `fields` replace the usual ones; None omits one."""
        usual = {"_BOOT_ID": f"{self.boot:032x}", "_TRANSPORT": "stdout", "PRIORITY": 6}
        usual |= {"SYSLOG_IDENTIFIER": unit, "_SYSTEMD_UNIT": f"{unit}.service"}
        common = "".join(f"{name}={value}\n" for name, value in (usual | fields).items() if value)
        export = bytearray()
        for message in messages:
            self.us += 1000
            raw = message.encode() if isinstance(message, str) else message
            times = f"__REALTIME_TIMESTAMP={self.us}\n__MONOTONIC_TIMESTAMP={self.us}\n"
            export += (times + common).encode()
            export += b"MESSAGE\n" + struct.pack("<Q", len(raw)) + raw + b"\n\n"
        command = [str(WRITER), f"--output={self.folder}/{file}.journal", "-"]
        subprocess.run(command, input=export, check=True, capture_output=True)

    def write_as(self, host: int, *messages: str, late_s: float = 0, **options: Any) -> None:
        """Add lines to the file of a host, which has logged them `late_s` seconds ago."""
        ids = {"_MACHINE_ID": f"{host:032x}", "_BOOT_ID": f"{host:016x}{self.boot:016x}"}
        self.us -= round(late_s * 1e6)
        self.write(*messages, **{"file": f"remote-{host}"} | ids | options)
        self.us += round(late_s * 1e6)
