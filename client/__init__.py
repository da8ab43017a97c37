"""Clients of a Cute Logger cluster: `AsyncClient` for asyncio, `Client` for everything else."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .public import *  # noqa: F403  # the names in its `__all__`
else:

    def __getattr__(name: str) -> object:
        """Import the public names at first use: commands that need a part start faster."""
        try:
            public = import_module("cute_logger.client.public")
        except ImportError as error:
            if "interpreter" in str(error).lower():
                error.add_note(
                    "The client loads in only one interpreter of a process. Under mod_wsgi, give "
                    "each application a WSGIDaemonProcess and set WSGIApplicationGroup %{GLOBAL}; "
                    "under uWSGI, use --single-interpreter."
                )
            raise
        return getattr(public, name)

    def __dir__() -> list[str]:
        return import_module("cute_logger.client.public").__all__
