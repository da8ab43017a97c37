"""A sample of the whole-product model test; `make model` is the long run."""

from __future__ import annotations

from pathlib import Path

import pytest

from model.play import play
from model.run import OPERATIONS
from support.extent import beyond_sample


@pytest.mark.timeout(3600)  # each step has a deadline of its own
@pytest.mark.parametrize("seed", [0, *map(beyond_sample, range(1, 10))])
async def test_cluster_and_its_restored_backup_agree_with_the_model(
    seed: int, tmp_path: Path
) -> None:
    run = await play(seed, tmp_path, steps=60)
    assert OPERATIONS.keys() <= run.counts.keys()
