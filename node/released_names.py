"""The released names of the modules that have moved from `node/` to `commands/`.

Every command may import this, so it must not import `importlib.abc`, which loads `pathlib`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Final

_OLD: Final = "cute_logger.node."
_NEW: Final = "cute_logger.commands."
_MOVED: Final = frozenset(
    ("backup", "bench", "certs", "cli", "formats", "health", "history", "local_cluster", "ship")
)


class MovedModules:
    """An importer for which a module's old name gives the same object as its new one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_OLD) or name.split(".")[2] not in _MOVED:
            return None
        from importlib.util import find_spec

        new_name = _NEW + name.removeprefix(_OLD)
        moved = find_spec(new_name)
        if moved is None or moved.origin is None:
            return None
        spec = ModuleSpec(name, _Alias(new_name, moved.origin), origin=moved.origin)
        spec.submodule_search_locations = moved.submodule_search_locations
        return spec


class _Alias(SourceFileLoader):
    """A loader that imports the module by its new name, which is `self.name`."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code for `python -m`."""
        return super().get_code(self.name)
