"""The clusters of one pytest session, which follow each other at the same addresses."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

import pytest

from .client_watch import CALLER_MODULE
from .import_hooks import after_import
from .platforms import reserve_port

if TYPE_CHECKING:
    from .cluster import CuteCluster

_HOST: Final = "127.0.0.1"
_NODES: Final = 3


class SessionClusters:
    """The owner of the ports and of the current cluster. It imports the nodes only on first use."""

    def __init__(self) -> None:
        self._reservations = [reserve_port(_HOST) for _ in range(2 * _NODES)]
        self._ports = [reservation.getsockname()[1] for reservation in self._reservations]
        self.urls = [f"http://{_HOST}:{port}" for port in self._ports[:_NODES]]
        self._cluster: CuteCluster | None = None
        self._early_folder: str | None = None
        """The folder of the nodes that a client needed before the first test."""
        self._lock = threading.RLock()
        self._patches = pytest.MonkeyPatch()
        self._pid = os.getpid()

    def empty_cluster(self, new_folder: Callable[[], Path]) -> CuteCluster:
        """Return the last cluster if it can be made as good as new, else a new one."""
        from .cluster import CuteCluster

        with self._lock:
            # The logs of early nodes would not be kept with those of failed tests.
            if self._cluster is None or self._early_folder or not self._cluster.clear():
                self._stop_nodes()
                self._cluster = CuteCluster(new_folder(), ports=self._ports)
            return self._cluster

    def redirect_clients(self) -> None:
        """Set CUTE_SERVER until `close`, and start the nodes once a client is created for them."""
        self._patches.setenv("CUTE_SERVER", ",".join(self.urls))
        self._patches.delenv("CUTE_CA", raising=False)
        after_import(CALLER_MODULE, self._patch_client)

    def close(self) -> None:
        self._stop_nodes()
        self._patches.undo()
        for reservation in self._reservations:
            reservation.close()

    def _patch_client(self, module: ModuleType) -> None:
        initialize = module.ClusterCaller.__init__

        def initialize_and_start_nodes(caller: Any, *args: Any, **options: Any) -> None:
            initialize(caller, *args, **options)
            if os.getpid() == self._pid and not set(self.urls).isdisjoint(caller.urls):
                self._start_for(caller)

        self._patches.setattr(module.ClusterCaller, "__init__", initialize_and_start_nodes)

    def _start_for(self, caller: Any) -> None:
        from .cluster import CuteCluster
        from .local_clients import register

        with self._lock:
            if self._cluster is None:
                self._early_folder = tempfile.mkdtemp(prefix="cute-")
                self._cluster = CuteCluster(Path(self._early_folder), ports=self._ports)
                register(caller)

    def _stop_nodes(self) -> None:
        if self._cluster is not None:
            self._cluster.close()
        if self._early_folder is not None:
            shutil.rmtree(self._early_folder, ignore_errors=True)
            self._early_folder = None
