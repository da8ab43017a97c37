"""The output that the subcommands of `cute stream` share."""

from __future__ import annotations

import sys
from dataclasses import asdict
from typing import TYPE_CHECKING

from ..shared.output import Size, Span, Timestamp, human_readable, print_fields, print_json

if TYPE_CHECKING:
    from ....client import StreamInfo


def print_stream(stream: StreamInfo, *, as_json: bool) -> None:
    facts = asdict(stream)
    if not stream.partitions:
        del facts["partitions"]
    if as_json:
        print_json(facts)
        return
    config = {name: _with_unit(name, value) for name, value in facts.pop("config").items()}
    if sys.stdout.isatty():
        config |= _marked_settings(stream)
    facts["bytes"] = Size(stream.bytes)
    if stream.partitions:
        facts["partitions"] = " ".join(stream.partitions)
    if stream.last_timestamp is not None:
        facts["last_timestamp"] = Timestamp(stream.last_timestamp)
    print_fields(facts | config)


def _marked_settings(stream: StreamInfo) -> dict[str, str]:
    """Return the text for each setting that differs from its default."""
    from ...admin.settings import defaults_for, differences

    texts = {}
    for name, *values in differences(stream.config, defaults_for(stream.config)):
        value, default = (human_readable(_with_unit(name, each)) for each in values)
        texts[name] = f"{value} (default: {default})"
    return texts


def _with_unit(name: str, value: object) -> object:
    """Wrap a numeric setting in `Span` or `Size`, according to its name, so that it prints with a
    unit. The value -1 (no limit) is left as it is.
    """
    if not isinstance(value, int) or value < 0:
        return value
    return (
        Span(value) if name.endswith(".ms") else Size(value) if name.endswith(".bytes") else value
    )
