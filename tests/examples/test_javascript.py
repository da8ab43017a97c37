"""The JavaScript example, and the guide's excerpts from it."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from campaigns.languages.examples import EXAMPLES, JAVASCRIPT, kill_leader, running
from campaigns.languages.rare_responses import check_rare_responses

needs_node = pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")


@needs_node
async def test_outputs_are_exact_through_a_failover(tmp_path: Path) -> None:
    async with running(JAVASCRIPT, tmp_path) as pipeline:
        await pipeline.survive(kill_leader)


@needs_node
async def test_consumer_handles_rare_responses(tmp_path: Path) -> None:
    await check_rare_responses(JAVASCRIPT, tmp_path)


def test_guide_quotes_the_example() -> None:
    guide = (EXAMPLES.parent / "docs/http.md").read_text()
    program = " ".join(Path(JAVASCRIPT[-1]).read_text().split())
    excerpts = re.findall(r"```javascript\n(.*?)```", guide, re.DOTALL)
    assert excerpts
    for excerpt in excerpts:
        assert " ".join(excerpt.split()) in program
