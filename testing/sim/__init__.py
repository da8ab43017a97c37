"""`cute sim --app`: whole nodes and users' programs in one process, in virtual time.

`system/` stands in for the operating system. Everything above it runs unchanged: asyncio, the
node, the client, and the user's program with its libraries. Read from the bottom: `system`,
`nodes` and `programs`, `faults`, `scenario`, `play` (one seed), `campaign` (many), `command`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .scenario import Sim as Sim
else:

    def __getattr__(name: str) -> object:
        """Import `Sim` lazily: `player.py` must patch the system before asyncio is imported."""
        if name != "Sim":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .scenario import Sim

        return Sim
