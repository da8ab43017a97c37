"""The JavaScript example, and the guide's excerpts from it."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from campaigns.languages.examples import EXAMPLES, JAVASCRIPT, kill_leader, running


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
async def test_outputs_are_exact_through_a_failover(tmp_path: Path) -> None:
    async with running(JAVASCRIPT, tmp_path) as pipeline:
        await pipeline.survive(kill_leader)


def test_guide_quotes_the_example() -> None:
    guide = (EXAMPLES.parent / "docs/http.md").read_text()
    program = " ".join(Path(JAVASCRIPT[-1]).read_text().split())
    excerpts = re.findall(r"```javascript\n(.*?)```", guide, re.DOTALL)
    assert excerpts
    for excerpt in excerpts:
        assert " ".join(excerpt.split()) in program
