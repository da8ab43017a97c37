"""Clients of a Cute Logger cluster: `AsyncClient` for asyncio, `Client` for everything else."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .public import *  # noqa: F403  # the names in its `__all__`
else:

    def __getattr__(name: str) -> object:
        """Import the public names at first use: commands that need a part start faster."""
        return getattr(import_module("cute_logger.client.public"), name)

    def __dir__() -> list[str]:
        return import_module("cute_logger.client.public").__all__
