"""Longer time limits for the product, where a busy machine would exceed the true ones."""

import pytest

from .simulation import IS_SIMULATED


def relax(monkeypatch: pytest.MonkeyPatch, module: object, **limits: float) -> None:
    """Replace a module's limits on the real system. Simulated tests keep the true ones."""
    if not IS_SIMULATED:
        for name, limit in limits.items():
            monkeypatch.setattr(module, name, limit)
