"""Commands keep a date in early 1970, whose milliseconds look like seconds."""

from __future__ import annotations

import json

import pytest

from cute_logger.client import AsyncClient
from support.command import cute_here

pytestmark = pytest.mark.slow

MS = 31 * 86_400_000
LINE = {"time": "1970-02-01T00:00:00Z", "message": "the clock is not set"}
KCAT = {"topic": "t", "partition": 0, "offset": 0, "ts": MS, "key": None, "payload": "a"}


@pytest.mark.parametrize(
    ("words", "line"),
    [("produce early --time-field=time", LINE), ("import early", KCAT)],
)
async def test_date_is_kept(node, words: str, line: dict[str, object]) -> None:
    await node.create("early")
    stdin = json.dumps(line).encode() + b"\n"
    done = await cute_here(*words.split(), "--server", node.config.http_url, stdin=stdin)
    assert done.code == 0, done.stderr
    async with AsyncClient(node.config.http_url) as log:
        assert [record.timestamp for record in await log.read("early")] == [MS]
