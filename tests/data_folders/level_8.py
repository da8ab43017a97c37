"""The data that 0.7.0 added: marks of dead letters, and a digest file.

The folders, backups and archives of the releases from 0.7.0 on include the marks.
`release-VERSION.json` also has the digest file of the stream `audit`, as the release printed it.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from cute_logger.client import AsyncClient, Record
from support.builds import variables_of
from support.command import cute
from support.dead_letters import fail_jobs, states

DEAD: Final = "failing.dead"
AUDITED: Final = (
    Record(None, key="tombstone", timestamp=0),
    Record("grüß \0", key=b"\xff", headers={"ü": "ö"}),
    Record(b"\xfe", header_list=[("hop", "a"), ("hop", b"\xfe"), ("no", None)]),
)


async def is_supported(client: AsyncClient) -> bool:
    return ((await client.cluster()).feature_level or 0) >= 8


async def mark_letters(client: AsyncClient) -> None:
    """Add a dismissed, a resent and an open dead letter, if the cluster has marks."""
    if await is_supported(client):
        await fail_jobs(client, "a", "b", "c", stream="failing", dead=DEAD)
        *_, dismissed, resent, _ = await states(client, DEAD)
        await client.dismiss(DEAD, dismissed)
        await client.resend(DEAD, resent)


async def facts(client: AsyncClient) -> dict[str, Any]:
    """Return the states of the letters; nothing for data from before the marks."""
    if DEAD not in [each.name for each in await client.streams()]:
        return {}
    return {"letters": [*(await states(client, DEAD)).values()]}


async def take_digest(client: AsyncClient, url: str, prefix: tuple[str, ...]) -> str:
    """Fill the stream `audit`, and return its digest file from the build that `prefix` selects."""
    await client.create_stream("audit", partitions=2)
    for partition in ("audit@0", "audit@1"):
        await client.produce(partition, [*AUDITED])
    done = await cute("stream", "digest", "audit", CUTE_SERVER=url, **variables_of(prefix))
    assert done.code == 0, done.stderr
    return done.stdout.decode()


async def check_digest(text: str, path: Path, url: str, prefix: tuple[str, ...]) -> None:
    """Check that a build accepts a digest file, and prints the same digests itself."""
    variables = {"CUTE_SERVER": url, **variables_of(prefix)}
    path.write_text(text)  # noqa: ASYNC240
    done = await cute("stream", "digest", "audit", f"--check={path}", "--strict", **variables)
    assert done.code == 0, done.stderr
    again = await cute("stream", "digest", "audit", **variables)
    assert json.loads(again.stdout)["partitions"] == json.loads(text)["partitions"]
