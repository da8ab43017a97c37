"""The rule by which a restore takes a name that a stream has.

Programs create their streams at every start, so a deleted one is often back, without records. Such
a stream is replaced, unless a program is using it or it must stay immutable.
"""

from __future__ import annotations

from ..errors import Refused, StreamExists
from ..model.partitions import partitions_of
from ..model.types import StreamConfig
from .idle_streams import State, streams_in_use
from .settings import is_immutable


def target_refusal(machine: State, name: str, config: StreamConfig, now_ms: int) -> Refused | None:
    """Return a refusal unless a restored stream with these settings may get the name."""
    partitions = [machine.streams[each] for each in partitions_of(machine.streams, name)]
    if not partitions:
        return None
    if any(each.next_offset for each in partitions):
        return StreamExists(f"{name} already exists with other records", stream=name)
    if is_immutable(partitions[0].config) and not is_immutable(config):
        return StreamExists(f"{name} already exists, and is immutable", stream=name)
    is_used = streams_in_use(machine, partitions[:1], now_ms)
    if is_used or machine.group_metadata.has_subscriber(name):
        detail = f"{name} already exists, and has a running consumer or an open transaction"
        return StreamExists(f"{detail}: stop those programs", stream=name)
    return None
