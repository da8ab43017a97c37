"""Conversion of a `NodeConfig` into a `ReplicaConfig`."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from ..common.root_keys import RootKeys
from ..common.tls.certificates import Certificates
from ..replication.config import Limits, ReplicaConfig, Timing
from .config import SETTINGS, NodeConfig


def replica_config(
    config: NodeConfig, certificates: Certificates | None = None, root_keys: RootKeys | None = None
) -> ReplicaConfig:
    return ReplicaConfig(
        id=config.id,
        data=config.data,
        raft_address=config.raft,
        peers=config.peers,
        raft_advertise=config.cluster[config.id],
        joins=config.join,
        http_url=config.http_url,
        rack=config.rack or config.id,
        certificates=certificates,
        root_keys=RootKeys() if root_keys is None else root_keys,
        timing=Timing(**_values_for(Timing, config)),
        limits=Limits(**_values_for(Limits, config)),
        held_level=config.feature_level_max,
    )


def _values_for(part: type[Timing | Limits], config: NodeConfig) -> dict[str, Any]:
    """Return the keyword arguments for `Timing` or `Limits`, with durations in seconds."""
    names = {each.name for each in fields(part)}
    values = {}
    for name, row in SETTINGS.items():
        if row.replica is not None and row.replica in names:
            value = getattr(config, name)
            values[row.replica] = value / 1000 if row.metavar == "TIME" else value
    return values
