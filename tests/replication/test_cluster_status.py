"""The encoding of a node's health is stable, and the cluster's status shows all of its fields."""

from __future__ import annotations

from dataclasses import fields

import msgspec

from cute_logger.replication.model.cluster_status import Health, Latency, NodeStatus, Service

HEALTH = Health(
    uptime_ms=1,
    disk_free_bytes=2,
    disk_bytes=3,
    fsync_p99_us=4,
    disk_is_short=True,
    disk_full_in_ms=5,
    damaged_places=6,
    file_limit=7,
    settings={"a": 8},
)
RELEASED = b"\x99\x01\x02\x03\x04\xc3\x05\x06\x07\x81\xa1a\x08"


def test_health_has_the_released_fields_in_their_places() -> None:
    assert msgspec.msgpack.decode(RELEASED, type=Health) == HEALTH
    assert msgspec.msgpack.encode(HEALTH)[1:].startswith(RELEASED[1:])  # the first byte counts them


def test_a_nodes_status_has_every_field_of_its_health() -> None:
    latency, service = Latency(1, 2, {}), Service(0, False, 0, True, {})
    shown = msgspec.structs.replace(HEALTH, latency=latency, service=service).status_fields()
    assert shown.keys() <= {field.name for field in fields(NodeStatus)}
    assert (shown["uptime_ms"], shown["fsync_p99_ms"]) == (1, 0.004)
    assert set(Health().status_fields().values()) == {None}
