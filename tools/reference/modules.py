"""The public modules. The reference lists them, and `tests/test_surface.py` keeps their names."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

PUBLIC_MODULES: Final[Mapping[str, str]] = {
    "cute_logger.client": "the clients, their arguments, results and errors; also in `cute_logger`",
    "cute_logger.client.eventsourcing": "a persistence module for the library `eventsourcing`",
    "cute_logger.history": "clients that also [read trimmed records](history.md)",
    "cute_logger.storage": "[a log in a local folder](../../storage/README.md), without a cluster",
    "cute_logger.testing": "the cluster for [failover tests](../failover-tests.md)",
    "cute_logger.testing.sim": "[`Sim`](#sim), for the scenarios of `cute sim --app`",
}
"""The contents of each module, in Markdown."""
