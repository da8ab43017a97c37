"""A scenario's patches to installed applications, repeated in each process that imports them.

A scenario may replace a function of any library, and need not know which ones are shared.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib.machinery import SourceFileLoader
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType
from typing import Any, Final

from .applications import is_application
from .programs import is_user_code

_true_execute: Final = SourceFileLoader.exec_module

_Attributes = dict[tuple[str, str], object]
"""Values by class name and attribute name; the class name is empty for a module's globals."""


@contextmanager
def repeating_patches() -> Iterator[None]:
    """Find the patches that the block makes, and apply them after each later import."""
    originals: list[tuple[ModuleType, _Attributes]] = []

    def execute_and_record(loader: SourceFileLoader, module: ModuleType) -> None:
        _true_execute(loader, module)
        if not is_user_code(loader.path):
            originals.append((module, _attributes_of(module)))

    def execute_and_patch(loader: SourceFileLoader, module: ModuleType) -> None:
        _true_execute(loader, module)
        for (owner, name), value in patches.get(module.__name__, {}).items():
            setattr(getattr(module, owner) if owner else module, name, value)

    SourceFileLoader.exec_module = execute_and_record  # type: ignore[assignment,method-assign]
    yield
    patches = {
        module.__name__: _patches_of(module, original)
        for module, original in originals
        if is_application(module.__name__)
    }
    SourceFileLoader.exec_module = execute_and_patch  # type: ignore[assignment,method-assign]


def _attributes_of(module: ModuleType) -> _Attributes:
    attributes: _Attributes = {}
    for name, value in vars(module).items():
        attributes["", name] = value
        # `isinstance` would evaluate lazy objects, such as Django's settings.
        if issubclass(type(value), type) and value.__module__ == module.__name__:
            attributes |= {(name, member): each for member, each in vars(value).items()}
    return attributes


def _patches_of(module: ModuleType, original: _Attributes) -> _Attributes:
    """Return the replaced constants and code, but not the state that the module has built up."""
    return {
        (owner, name): value
        for (owner, name), value in _attributes_of(module).items()
        if value is not original.get((owner, name), value)
        and (_is_stand_in(value) or (name.isupper() and not name.startswith("_")))
    }


def _is_stand_in(value: Any) -> bool:
    """Return True for a mock, the user's own code and objects, and methods like a list's append."""
    kind = type(value)
    if kind in (MethodType, staticmethod, classmethod):
        return _is_stand_in(value.__func__)
    if kind is partial:
        return _is_stand_in(value.func)
    if kind is FunctionType:
        return is_user_code(value.__code__.co_filename) or "mock" in vars(value)  # from autospec
    source = (value if issubclass(kind, type) else kind).__module__
    path = getattr(sys.modules.get(source), "__file__", None)
    return kind is BuiltinMethodType or source == "unittest.mock" or is_user_code(path)
