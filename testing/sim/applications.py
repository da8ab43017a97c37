"""Installed packages that each simulated process imports for itself, like the user's own files.

Other libraries are imported once and shared, which is much faster. That is wrong for a package that
keeps an application's state in its globals: Django, and any package that imports Django, a client
or another such package.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterable
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any, Final

_CLIENTS: Final = frozenset(("cute_logger", "aiokafka", "kafka"))
_ALWAYS_SHARED: Final = _CLIENTS | sys.stdlib_module_names | {"", "__main__"}
_true_import: Final = builtins.__import__
_true_get_code: Final = SourceFileLoader.get_code

packages: Final = {"django"}
"""The top-level names of the applications that are known so far."""
loaded_files: Final[dict[str, str]] = {}
"""The names of the modules that were loaded from source files, by path."""
_compiled: Final[dict[str, CodeType | None]] = {}


def is_application(module: str) -> bool:
    return module.partition(".")[0] in packages


def prepare(names: Iterable[str], files: dict[str, str]) -> None:
    """Take over the `packages` and `loaded_files` of a trial run, and compile those files once."""
    packages.update(names)
    for path, module in files.items():
        if is_application(module):
            with suppress(OSError):  # the trial run has generated the file
                _compiled[path] = _true_get_code(SourceFileLoader(module, path), module)


def _import(
    name: str,
    globals: Any = None,  # noqa: A002  # the names in `__import__`
    locals: Any = None,  # noqa: A002
    fromlist: Any = (),
    level: int = 0,
) -> Any:
    module = _true_import(name, globals, locals, fromlist, level)
    imported = name.partition(".")[0]
    if globals and not level and (imported in packages or imported in _CLIENTS):
        importer = globals.get("__package__") or globals.get("__name__") or ""
        if (package := importer.partition(".")[0]) not in _ALWAYS_SHARED:
            packages.add(package)
    return module


def _get_code(loader: SourceFileLoader, module: str) -> CodeType | None:
    code = _compiled.get(loader.path) or _true_get_code(loader, module)
    loaded_files[loader.path] = module
    return code


def install() -> None:
    """Watch all later imports."""
    vars(builtins).update(__import__=_import)
    SourceFileLoader.get_code = _get_code  # type: ignore[assignment,method-assign]
