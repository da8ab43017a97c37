"""The import hook for the old paths in `paths.py`. The packages that had them install it.

Every command imports this, so it must not import `importlib.abc`, which loads `pathlib`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Final

from . import paths

_PREFIX: Final = "cute_logger."
_RUN_AS_MAIN: Final = """
import importlib.util

__spec__ = importlib.util.find_spec({new_name!r})
__package__ = __spec__.parent
exec(__spec__.loader.get_code(__spec__.name))
"""
"""A program that runs a module in its new package. `runpy` would warn if it is already imported."""


def install_import_hook() -> None:
    """Make the old paths importable, unless they already are."""
    if not any(isinstance(finder, MovedModules) for finder in sys.meta_path):
        # First: Python's own finder would load a moved package's modules a second time.
        sys.meta_path.insert(0, MovedModules())


class MovedModules:
    """An importer for which a module's old name gives the same object as its new one."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX):
            return None
        old_path = name.removeprefix(_PREFIX)
        if old_path in paths.SHIMS:
            return ModuleSpec(name, _Shim(name, paths.__file__), origin=paths.__file__)
        new_path = _new_path(old_path)
        if new_path is None:
            return None
        return _alias_spec(name, _PREFIX + new_path)


def _new_path(old_path: str) -> str | None:
    """Return where a module has moved, by itself or with a package; None if it has not."""
    moved = old_path
    while moved:
        if moved in paths.MOVED:
            return paths.MOVED[moved] + old_path.removeprefix(moved)
        moved = moved.rpartition(".")[0]
    return None


def _alias_spec(old_name: str, new_name: str) -> ModuleSpec | None:
    from importlib.util import find_spec

    moved = find_spec(new_name)
    if moved is None or moved.origin is None:
        return None
    spec = ModuleSpec(old_name, _Alias(new_name, moved.origin), origin=moved.origin)
    spec.submodule_search_locations = moved.submodule_search_locations
    return spec


class _Alias(SourceFileLoader):
    """A loader that imports the module by its new name, which is `self.name`."""

    def create_module(self, spec: ModuleSpec) -> None:
        """Import before the old name gets an empty module, which other threads would receive."""
        import_module(self.name)

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(self.name)

    def get_code(self, fullname: str) -> CodeType:
        """Return the code for `python -m`. Relative imports work only under the new name."""
        source = _RUN_AS_MAIN.format(new_name=self.name)
        return compile(source, f"<{fullname}>", "exec")


class _Shim(SourceFileLoader):
    """A loader that fills a module with its names in `paths.SHIMS`."""

    def exec_module(self, module: ModuleType) -> None:
        exports = {}
        for path, names in paths.SHIMS[self.name.removeprefix(_PREFIX)].items():
            source = __import__(_PREFIX + path, fromlist=names)  # a name may be a submodule
            exports.update({name: getattr(source, name) for name in names})
        vars(module).update(exports, __all__=sorted(exports))
        module.__path__ = []  # lets Python ask for moved modules below this one
