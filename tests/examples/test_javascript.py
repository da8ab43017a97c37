"""The JavaScript example, and the guide's excerpts from it."""

from __future__ import annotations

import re
from pathlib import Path

from campaigns.languages.examples import EXAMPLES, JAVASCRIPT, kill_leader, running
from campaigns.languages.rare_responses import check_rare_responses
from support.skips import needs_programs

needs_node = needs_programs("node")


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
