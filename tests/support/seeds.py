"""The seed of all property tests, so that one commit always tests the same examples.

The variable `TEST_SEED` selects other examples; `make properties` tries one seed after another.
"""

from __future__ import annotations

import importlib
import os
import pkgutil
from typing import Any, Final

import pytest

IS_SEED_GIVEN: Final = bool(os.environ.get("TEST_SEED"))
SEED: Final = int(os.environ.get("TEST_SEED") or 0)
SOURCE_PACKAGES: Final = ("cute_logger", "tools")


def seeds(count: int) -> list[Any]:
    """Return `count` seeds as cases for `parametrize`; each `TEST_SEED` has others."""
    first = SEED * count
    return [pytest.param(first + n, id=str(n), marks=pytest.mark.seeded) for n in range(count)]


def import_all_source() -> None:
    """Make Hypothesis's examples independent of which other tests run in this process.

    Hypothesis draws some values from the constants in the project's imported modules. Modules whose
    extra is not installed are skipped, so the environment of `make test-core` has other examples.
    """
    for name in SOURCE_PACKAGES:
        for module in pkgutil.walk_packages(importlib.import_module(name).__path__, f"{name}."):
            if not module.name.endswith(".__main__"):
                _import_if_installed(module.name)


def _import_if_installed(name: str) -> None:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] in SOURCE_PACKAGES:
            raise
