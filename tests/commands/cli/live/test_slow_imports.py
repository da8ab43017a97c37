"""An import can be repeated, even if a slow link has changed the size of its appends."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient
from cute_logger.commands.cli.transfer import importing, targets
from support.waiting import DEADLINE_S, until

from ....node.conftest import leading, node_config

COUNT = 60
LINES = [json.dumps({"key": "k", "value": f"{n:5000}"}).encode() for n in range(COUNT)]


@pytest.mark.parametrize("slow_runs", [(True, False), (False, True), (True, True)])
async def test_rerun_adds_nothing_to_a_compacted_stream(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow_runs: tuple[bool, bool]
) -> None:
    monkeypatch.setattr(targets, "BATCH_BYTES", 90_000)

    async def run_import(is_slow: bool) -> int:
        monkeypatch.setattr(targets, "default_timeout_s", lambda _: 1e-9 if is_slow else 1e9)
        run = importing.ImportRun(log, "table", lambda count, size: None)
        with run.report_on_failure():
            for line in LINES:
                await run.add(line)
            await run.send()
        return run.duplicate_count

    async def is_compacted() -> bool:
        return len(await log.read("table")) == 1

    async with (
        leading(node_config(tmp_path, compaction_period=50, retention_period=50)) as node,
        AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log,
    ):
        await log.create_stream("table", {"cleanup.policy": "compact"})
        assert await run_import(slow_runs[0]) == 0
        assert (node.replica.status.applied_index > 15) == slow_runs[0], "small appends"
        await log.produce("table", "newer", key="k")
        await log.alter_stream("table", {"max.compaction.lag.ms": 50})
        await until(is_compacted)

        assert await run_import(slow_runs[1]) == COUNT
        assert (await log.get("table", "k")).value == b"newer"
