"""The health that each node reports to its peers, for their `GET /v1/cluster`."""

from __future__ import annotations

from typing import Any, NamedTuple, TypeAlias

import msgspec

from ...common.health.model import CatchUp
from ...common.health.status import ClusterInfo, NodeInfo
from ...storage.numbers import Number

# The names of the status classes in OpenAPI.
ClusterStatus: TypeAlias = ClusterInfo
NodeStatus: TypeAlias = NodeInfo


class Latency(msgspec.Struct, frozen=True, array_like=True):
    """The current speed of a node's disk and links; `engine/health/latencies.py` measures it."""

    flush_us: Number | None
    disk_wait_us: Number
    round_trips_us: dict[str, Number]
    """Round trips to the responsive peers, by node id."""
    streams_wait_us: Number = 0
    """Time that a job typically waits for the thread of the streams' files."""
    timer_delay_us: Number = 0
    """Time by which the process is typically late for a timer."""
    wal_wait_us: Number = 0
    last_wait_us: Number = 0
    """A wait for the disk that has just ended, which the typical times may not reflect yet."""
    slow_flushes_us: tuple[Number, ...] = ()
    """For each of `flush_times.HORIZONS_S`, a high estimate of the time that slow flushes took."""
    link_probes: dict[str, tuple[Number, Number]] = {}
    """Size in bytes and duration in microseconds of a recent bandwidth probe, by peer."""
    longest_trips_us: dict[str, Number] = {}
    """The longest of the recent round trips to each peer in `round_trips_us`."""
    cpu_limit_millicores: Number | None = None
    """The CPU limit, or 0 without one."""
    cpu_throttled_percent: Number | None = None


class CatchUpReport(NamedTuple):
    """A `CatchUp`, as it is sent to peers."""

    fetched_bytes: Number
    total_bytes: Number
    remaining_ms: Number | None


class Service(msgspec.Struct, frozen=True, array_like=True):
    """The facts that decide whether a node serves; `NodeInfo` describes them."""

    unrepaired_places: Number
    refuses_appends: bool
    append_wait_ms: Number
    has_caught_up: bool
    links_us: dict[str, Number | None]
    disk_is_full: bool | None = None
    handover_reason: str | None = None
    links_are_full: bool = False
    has_stalled_work: bool | None = None
    catch_up_missing_bytes: Number | None = None
    system_memory_bytes: Number | None = None
    anonymous_memory_bytes: Number | None = None
    memory_high_ms: Number | None = None
    catch_up: CatchUpReport | None = None
    keeps_readers: bool | None = None
    is_receiving: bool | None = None
    rollback_reason: str | None = None
    has_rejoined: bool | None = None


class Health(msgspec.Struct, frozen=True, array_like=True):
    """A node's report on itself, as sent to its peers; `NodeInfo` describes the fields.

    Fields travel by position: add new ones at the end, with the default None for "not reported".
    """

    uptime_ms: Number | None = None
    disk_free_bytes: Number | None = None
    disk_bytes: Number | None = None
    fsync_p99_us: Number | None = None
    disk_is_short: bool | None = None
    disk_full_in_ms: Number | None = None
    damaged_places: Number | None = None
    file_limit: Number | None = None
    settings: dict[str, int] | None = None
    open_files: Number | None = None
    disk_free_inodes: Number | None = None
    disk_reserve_inodes: Number | None = None
    latency: Latency | None = None
    bootstraps_alone: bool | None = None
    service: Service | None = None

    def status_fields(self) -> dict[str, Any]:
        """Return the fields under the names and in the units of `NodeInfo`."""
        fields = msgspec.structs.asdict(self)
        fsync_us = fields.pop("fsync_p99_us")
        if (latency := fields.pop("latency")) is not None:
            fields["disk_wait_ms"] = latency.disk_wait_us // 1000
            fields["fsync_recent_ms"] = latency.flush_us and latency.flush_us / 1000
            fields["wal_wait_ms"] = latency.wal_wait_us // 1000
            fields["files_wait_ms"] = latency.streams_wait_us // 1000
            fields["timer_delay_ms"] = latency.timer_delay_us // 1000
            fields["cpu_limit_millicores"] = latency.cpu_limit_millicores
            fields["cpu_throttled_percent"] = latency.cpu_throttled_percent
        if (service := fields.pop("service")) is not None:
            fields |= msgspec.structs.asdict(service)
            links = fields.pop("links_us")
            fields["links_ms"] = {peer: us and us / 1000 for peer, us in links.items()}
            if service.catch_up is not None:
                fetched_bytes, total_bytes, remaining_ms = service.catch_up
                if service.catch_up_missing_bytes:  # it cannot end at any rate
                    remaining_ms = None
                fields["catch_up"] = CatchUp(fetched_bytes, total_bytes, remaining_ms)
        return fields | {"fsync_p99_ms": None if fsync_us is None else fsync_us / 1000}
