"""Real journal files, written by systemd-journal-remote."""

from __future__ import annotations

import shutil
import struct
import subprocess
from pathlib import Path

WRITER = shutil.which("systemd-journal-remote", path="/usr/lib/systemd:/lib/systemd")


class JournalFiles:
    """A folder for `journalctl --directory`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.boot = folder, 1
        self.us = 1_738_324_800_000_000
        """Time of the last entry. Each one adds a millisecond."""

    def write(self, *messages: str | bytes, unit: str = "shop", file: str = "a") -> None:
        """Add the lines that a service has printed."""
        export = bytearray()
        for message in messages:
            self.us += 1000
            raw = message.encode() if isinstance(message, str) else message
            export += (
                f"__REALTIME_TIMESTAMP={self.us}\n__MONOTONIC_TIMESTAMP={self.us}\n"
                f"_BOOT_ID={self.boot:032x}\n_TRANSPORT=stdout\nPRIORITY=6\n"
                f"SYSLOG_IDENTIFIER={unit}\n_SYSTEMD_UNIT={unit}.service\n"
            ).encode()
            export += b"MESSAGE\n" + struct.pack("<Q", len(raw)) + raw + b"\n\n"
        command = [str(WRITER), f"--output={self.folder}/{file}.journal", "-"]
        subprocess.run(command, input=export, check=True, capture_output=True)
