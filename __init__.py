"""A replicated log that is simple to operate: `from cute_logger import Client`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import *  # noqa: F403  # all that it names, and nothing else
else:

    def __getattr__(name: str) -> object:
        """Import the client once one of its names is wanted: nodes and the library do without."""
        return getattr(import_module("cute_logger.client"), name)

    def __dir__() -> list[str]:
        return [*globals(), *dir(import_module("cute_logger.client"))]
