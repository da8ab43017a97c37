"""Every name that programs for an earlier release can use still exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import cute_logger
from cute_logger import ClusterInfo, NodeInfo, client
from support.surface.builds import facts_of
from support.surface.released import breaks, corrected
from tools.reference.modules import PUBLIC_MODULES

pytestmark = pytest.mark.pages

ROOT = Path(__file__).parents[1]
CORRECTED = "tests/surface/corrected.txt"


def test_released_names_remain_unless_a_correction_is_justified(tmp_path: Path) -> None:
    found = dict(breaks(facts_of(tmp_path)))
    missing = [f"{line}  # {why}" for line, why in found.items() if line not in corrected()]
    if missing:
        pytest.fail(
            "\n".join([f"mend these, or list them in {CORRECTED} with a reason:", *missing])
        )
    assert not corrected() - found.keys(), f"these hold again: remove them from {CORRECTED}"


def test_shells_complete_the_names_of_the_client() -> None:
    for module in (cute_logger, client):
        assert {"AsyncClient", "Client", "Record"} <= {*dir(module)}


def test_the_manual_imports_only_from_public_modules() -> None:
    pages = [ROOT / "README.md", ROOT / "storage/README.md", *(ROOT / "docs").rglob("*.md")]
    text = "\n".join(page.read_text() for page in pages)
    imported = set(re.findall(r"(?:from|import) (cute_logger\.[\w.]+)", text))
    assert set() < imported <= PUBLIC_MODULES.keys()


def test_responses_can_be_constructed_with_the_fields_of_any_release() -> None:
    node = NodeInfo("n1", None, None, "voter", "leader", None, True, None)
    first = ClusterInfo("c", "n1", "n1", 1, 7, 7, [node])
    second = ClusterInfo("c", "n1", "n1", 1, 7, 7, 5, [node], {"n2": "away"})
    assert (first.feature_level, first.nodes, first.waits_for) == (None, [node], {})
    assert (second.feature_level, second.nodes) == (5, [node])
