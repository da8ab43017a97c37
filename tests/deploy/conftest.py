from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support import machines


@pytest.fixture(scope="session")
def product(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The installed package, which each test machine has at `/opt/cute`."""
    reason = machines.why_not()
    if reason is not None:
        pytest.skip(reason)
    with machines.installed(tmp_path_factory.mktemp("product")) as layer:
        yield layer
