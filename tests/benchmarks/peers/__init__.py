"""The systems that Cute Logger is compared with, one module each.

Each module has a `System` (its servers, see `tools/systems.py`), a `Target` (its standard Python
client, see `cute_logger.commands.bench.target`), and `why_not`, which returns the reason if the
system is unavailable. The clients are listed in `requirements.txt`; none is a dependency of the
product.
"""

from __future__ import annotations

import importlib
from types import ModuleType

NAMES = ("nats", "etcd")


def load(name: str) -> ModuleType:
    """Import a compared system's module. Raises ImportError if its client is not installed."""
    if name not in NAMES:
        raise ValueError(f"expected one of {', '.join(NAMES)}, got {name}")
    return importlib.import_module(f"{__name__}.{name}")
