"""The JSON object of a log line, as `LogHandler` and a node's log routes write it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

LOG_STREAM_CONFIG: Final = {"compression.type": "zstd"}
"""Settings of a stream that a sender of logs creates."""


def add_fields(line: dict[str, Any], fields: Mapping[str, Any], origin: str) -> None:
    """Add `fields` to `line`; a name that is already taken becomes `origin.name`."""
    if line.keys().isdisjoint(fields):
        line.update(fields)
        return
    for name, value in fields.items():
        free, prefix = name, f"{origin}."
        while free in line:
            free, prefix = f"{prefix}{name}", prefix * 2  # doubled, so that the steps are few
        line[free] = value
