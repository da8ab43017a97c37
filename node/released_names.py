"""The released names of the modules that have moved out of `node/`, or within it.

Every command may import this, so it must not import `importlib.abc`, which loads `pathlib`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Final

_COMMANDS: Final = (
    "backup",
    "bench",
    "certs",
    "cli",
    "formats",
    "health",
    "history",
    "local_cluster",
    "ship",
)
_MOVED: Final = {
    **{f"cute_logger.node.{name}.": f"cute_logger.commands.{name}" for name in _COMMANDS},
    **{
        f"cute_logger.node.requests.admission.{name}.": f"cute_logger.node.requests.{name}"
        for name in ("binary_connection", "context", "slot")
    },
}
"""The new name of each module or package, by its old name with a final dot."""


class MovedModules:
    """An importer for which a module's old name gives the same object as its new one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        dotted = f"{name}."
        old = next(filter(dotted.startswith, _MOVED), None)
        if old is None:
            return None
        from importlib.util import find_spec

        new_name = _MOVED[old] + name[len(old) - 1 :]
        moved = find_spec(new_name)
        if moved is None or moved.origin is None:
            return None
        spec = ModuleSpec(name, _Alias(new_name, moved.origin), origin=moved.origin)
        spec.submodule_search_locations = moved.submodule_search_locations
        return spec


class _Alias(SourceFileLoader):
    """A loader that imports the module by its new name, which is `self.name`."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Import before the old name gets an empty module, which other threads would receive."""
        import_module(self.name)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code for `python -m`."""
        return super().get_code(self.name)
