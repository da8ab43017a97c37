"""Modules that a node imports before its event loop starts.

They are otherwise imported at first use, to spare commands and users of `storage`. On the loop that
would stop the heartbeats while files are read and compiled, which can outlast an election timeout.
Only the large libraries for OTLP and the runbooks are left out: threads import them on demand.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import Final

MODULES: Final = (
    "_strptime",  # for `time.strptime` and `datetime.strptime`
    "compression.zstd",
    "concurrent.futures.thread",
    "cramjam",
    "cute_logger.node.http.handlers.metrics",
    "decimal",
    "lmdb",
    "lz4.frame",
    "rbloom",
    "re2",
    "tempfile",
    # Python imports a codec at its first use, and `json.loads` selects one by the first bytes.
    "encodings.idna",
    "encodings.utf_8_sig",
    *(f"encodings.utf_{bits}{order}" for bits in (16, 32) for order in ("", "_be", "_le")),
)


def preload() -> None:
    """Import `MODULES`. A missing library fails only the requests that need it."""
    for name in MODULES:
        with suppress(ImportError):
            import_module(name)
