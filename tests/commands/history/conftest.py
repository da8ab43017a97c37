"""Fixtures for a node, a history location, and `cute history copy` between them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import AsyncClient, Record
from cute_logger.client.api import partial_results
from cute_logger.client.record import known_ms
from cute_logger.commands.history.replay import copies
from cute_logger.common.partitions import public_name
from support.command import Finished, cute_here
from support.parquet import rows_in
from support.patience import relax
from support.waiting import DEADLINE_S

from ...node.conftest import Node

OLD_MS = 1_700_000_000_000
DAY_MS = 86_400_000


@dataclass
class Site:
    log: AsyncClient
    server: str
    path: Path
    variables: dict[str, str] = field(default_factory=dict)

    async def cute(self, *words: object, code: int = 0) -> Finished:
        done = await cute_here(*map(str, words), CUTE_SERVER=self.server, **self.variables)
        assert done.code == code, done.stderr
        return done

    async def copy(self, *options: str, code: int = 0, pattern: str = "logs") -> dict[str, Any]:
        """Run the copy, and return the result of the first partition."""
        done = await self.cute("history", "copy", pattern, self.path, "--json", *options, code=code)
        return json.loads(done.stdout)["streams"][0]

    async def trim(self, *options: str, code: int = 0) -> dict[str, Any]:
        return await self.copy("--trim-older-than", "7d", *options, code=code)

    async def append(self, *values: object, stream: str = "logs", at: int = OLD_MS) -> None:
        records = [Record(str(value), key="k", timestamp=known_ms(at)) for value in values]
        await self.log.produce(public_name(stream), records, create=True)

    async def start(self) -> int:
        return (await self.log.stream("logs@0")).log_start_offset

    def rows(self, stream: str = "logs") -> list[tuple[int, int, str]]:
        """Return each record's generation, offset and value, as readers of the folder see them."""
        return [(r.generation, r.offset, r.value.decode()) for r in rows_in(self.path, stream)]

    def files(self) -> list[Path]:
        return sorted(self.path.glob("stream=*/*/*"))


@pytest.fixture(autouse=True)
def patient_warnings(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the time limits of the requests for warnings, which a busy machine would exceed."""
    relax(monkeypatch, partial_results, _CHECK_S=DEADLINE_S)
    relax(monkeypatch, copies, _OPTIONAL_S=DEADLINE_S, _UNLIKELY_S=DEADLINE_S)


@pytest.fixture
async def site(node: Node, tmp_path: Path) -> AsyncIterator[Site]:
    async with AsyncClient(node.config.http_url) as log:
        yield Site(log, node.config.http_url, tmp_path / "history")
