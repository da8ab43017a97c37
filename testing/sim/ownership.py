"""Detection of a client that several simulated processes use, which real processes cannot do.

They then share its session, which hides stale reads, and its thread, which dies with its process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

from ...client.async_client import AsyncClient
from ...client.producer.producer import BatchingProducer
from ...client.sync_client import Client
from ...client.sync_producer import SyncProducer
from .system.kernel import Process, kernel

_OWNER: Final = "_simulated_owner"


@dataclass(slots=True)
class _Owner:
    process: Process
    """The process that created the client; for one of the scenario, the first that used it."""
    line: str


def watch_clients(warn: Callable[[str], None]) -> None:
    """Call `warn` whenever a process uses a client or a producer of another process."""
    for kind in (Client, AsyncClient, SyncProducer, BatchingProducer):
        _watch(kind, warn)


def _watch(kind: Any, warn: Callable[[str], None]) -> None:
    initialize = kind.__init__

    def initialize_with_owner(client: Any, *args: Any, **options: Any) -> None:
        initialize(client, *args, **options)
        if line := _creating_line():
            setattr(client, _OWNER, _Owner(kernel.process, line))

    def get_attribute(client: Any, name: str) -> Any:
        owner = object.__getattribute__(client, _OWNER)
        is_foreign = owner is not None and kernel.process not in (owner.process, kernel.outside)
        if is_foreign and not name.startswith("_") and not _is_ours(sys._getframe(1)):
            if owner.process is kernel.outside:
                owner.process = kernel.process
            else:
                warn(_describe(kind.__name__, owner))
                setattr(client, _OWNER, None)  # once is enough
        return object.__getattribute__(client, name)

    setattr(kind, _OWNER, None)
    kind.__init__ = initialize_with_owner
    kind.__getattribute__ = get_attribute


def _describe(kind: str, owner: _Owner) -> str:
    user = kernel.process.machine.name
    owner_name = owner.process.machine.name
    if owner_name == user:
        owner_name = f"an earlier process of {user}"
    return (
        f"{user} uses the {kind} of {owner_name}, created at {owner.line}. Real processes cannot"
        " share one, so the verdict may be wrong. Keep it in a local variable, or in a module of"
        " your own under sim.program"
    )


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_ours(frame: FrameType) -> bool:
    """Return True for this package's code, whose exit hooks look at all processes' producers."""
    return _package_of(frame) == "cute_logger"


def _creating_line() -> str:
    """Return FILE:LINE of the innermost frame outside this package and the standard library."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if not _is_ours(frame) and _package_of(frame) not in sys.stdlib_module_names:
            return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
        frame = frame.f_back
    return ""
