"""The module that `import uvloop` gets: the same names, for asyncio's own event loop."""

from __future__ import annotations

import asyncio
from typing import Any

__version__ = "0.21.0"
Loop = asyncio.SelectorEventLoop
new_event_loop = asyncio.SelectorEventLoop
run = asyncio.run


def install() -> None:
    """Do nothing: the default event loop is already the simulated one."""


def __getattr__(name: str) -> Any:
    if name != "EventLoopPolicy":
        raise AttributeError(f"the simulator's uvloop has no attribute {name!r}")
    return asyncio.DefaultEventLoopPolicy  # on demand, because it is deprecated
