"""Failover testing for applications: the `cute_cluster` pytest fixture, and `cute drill`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .cluster import CuteCluster as CuteCluster
    from .program import Program as Program
else:

    def __getattr__(name: str) -> object:
        """Import the cluster lazily: every pytest run loads the plugin in this package."""
        if name not in ("CuteCluster", "Program"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import cluster

        return getattr(cluster, name)
