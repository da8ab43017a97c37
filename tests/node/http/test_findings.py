"""Findings in a node's status, as callers with different tokens see them."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient
from cute_logger.common.health.verdict import CODES
from support.command import cute_here
from support.runbooks import PAGES
from tools.reference.findings import KINDS

pytestmark = pytest.mark.slow

ROOT = "r" * 40
DAY_MS = 86_400_000


@pytest.fixture
async def guarded(start_node: Any, tmp_path: Path) -> Any:
    (tmp_path / "root").write_text(ROOT)
    return await start_node(root_token_file=str(tmp_path / "root"))


async def text_of(node: Any, path: str, token: str) -> str:
    async with node.http.get(node.url(path), headers={"Authorization": f"Bearer {token}"}) as got:
        assert got.status == 200
        return await got.text()


async def test_token_for_at_most_a_day_is_a_note_even_after_a_restart(guarded: Any) -> None:
    async with AsyncClient(guarded.config.http_url, token=ROOT) as log:
        job = await log.create_token("job", "read", expires_in_ms=DAY_MS)
        billing = await log.create_token("billing", "read", expires_in_ms=DAY_MS + 1)
        await guarded.restart()
        for token in (job, billing):
            await text_of(guarded, "/v1/streams", token)
        info = await log.cluster()
    for found, name in ((info.findings, "billing"), (info.notes, "job")):
        (reason,) = (each.reason for each in found if each.code == "token_expires")
        assert f"token {name} " in reason


async def test_findings_reveal_only_what_the_token_may_see(guarded: Any) -> None:
    async with AsyncClient(guarded.config.http_url, token=ROOT) as log:
        guest = await log.create_token("guest", "read", streams=["public"], groups=["*"])
        used = await log.create_token("secret-token", "read", expires_in_ms=2 * DAY_MS)
        await log.create_stream("secret-stream", {"dedupe.max.entries": 10})
        for number in range(9):
            await log.produce("secret-stream", "x", idempotency_key=f"k{number}")
    await text_of(guarded, "/v1/streams", used)
    await guarded.until(lambda: guarded.replica.status.cluster().limits)
    codes = {"token_expires", "limit_idempotency_keys"}
    for path in ("/v1/cluster", "/v1/cluster/members/n1", "/metrics"):
        assert codes <= {*re.findall(r"\w+", await text_of(guarded, path, ROOT))}
        assert not {*codes, "secret"} & {*re.findall(r"\w+", await text_of(guarded, path, guest))}


async def test_doctor_without_a_token_reports_no_outage(guarded: Any) -> None:
    done = await cute_here("doctor", "--server", guarded.config.http_url)
    assert done.code == 2
    assert re.match(rb"unknown: .*\n- a valid token is needed", done.stdout)


def test_every_rule_has_a_listed_code_and_a_runbook() -> None:
    """Doctor would show an unlisted code twice: as its own, and as that of a newer node."""
    files = Path(__file__).parents[3].glob("*/health/*.py")
    source = "".join(each.read_text() for each in files)
    used = {*re.findall(r'(?:inding\(\s*(?:\S+, )?|return )"(\w+)", ', source)}
    assert len(used) > 40
    assert used <= {*CODES}
    pages = {*re.findall(r'reason, "([\w-]+)"', source)}
    assert {"slow", "settings"} <= pages <= {page.stem for page in PAGES.glob("*.md")}


def test_reference_has_the_runbook_and_severity_of_each_rule() -> None:
    """This covers the rules that write their code and runbook as literals."""
    source = "".join(each.read_text() for each in Path(__file__).parents[3].glob("*/health/*.py"))
    rules = re.findall(r'"(\w+)", (?:reason|f".*"), "([\w-]+)"(, is_down=True)?', source)
    assert len(rules) > 40
    for code, runbook, is_down in rules:
        assert runbook in KINDS[code].runbooks.split(), code
        assert bool(is_down) == ("down" in KINDS[code].severity), code
