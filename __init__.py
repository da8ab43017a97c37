"""A replicated log that is simple to operate: `from cute_logger import Client`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .client import *  # noqa: F403  # all that it names, and nothing else

    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Import the client once one of its names is wanted: nodes and the library do without."""
        if name == "__version__":
            return import_module("cute_logger.replication.levels").build_version()
        return getattr(import_module("cute_logger.client"), name)

    def __dir__() -> list[str]:
        return [*globals(), *dir(import_module("cute_logger.client"))]
