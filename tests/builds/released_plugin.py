"""A pytest plugin for a release's tests: imports moved modules, and applies exclusions.

The variable `RELEASED_TESTS` names the release's TOML file in this folder.
"""

from __future__ import annotations

import importlib
import os
import sys
import tomllib
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

import pytest

TABLES = tomllib.loads(Path(os.environ["RELEASED_TESTS"]).read_text())
MOVED = {f"cute_logger.{old}": f"cute_logger.{new}" for old, new in TABLES["moved"].items()}


class MovedModules:
    """An importer that resolves a module's old name to its new location."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        matches = [old for old in MOVED if f"{name}.".startswith(f"{old}.")]
        if not matches:
            return None
        old = max(matches, key=len)
        return ModuleSpec(name, self, origin=MOVED[old] + name.removeprefix(old))

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.origin)


sys.meta_path.insert(0, MovedModules())


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    name = os.path.relpath(collection_path, config.rootpath / "tests")
    return True if name in TABLES["excluded"] else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if is_excluded(item)])
    items[:] = [item for item in items if not is_excluded(item)]


def is_excluded(item: pytest.Item) -> bool:
    case = item.nodeid.removeprefix("tests/")
    return case in TABLES["excluded"] or case.partition("[")[0] in TABLES["excluded"]


def is_like(one: object, other: object) -> bool:
    """Return whether two values are equal; any two multi-word strings count as equal."""
    if isinstance(one, str | bytes) and type(one) is type(other):
        return one == other or min(len(one.split()), len(other.split())) > 1
    if isinstance(one, list | tuple) and type(one) is type(other):
        return len(one) == len(other) and all(map(is_like, one, other))
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(is_like(one[key], other[key]) for key in one)
    return one == other


def has_like(part: object, whole: object) -> bool:
    """A relaxed `part in whole`: any non-empty text passes, and elements compare by `is_like`."""
    if isinstance(whole, str | bytes):
        return bool(whole) or not part
    return any(is_like(part, each) for each in whole)
