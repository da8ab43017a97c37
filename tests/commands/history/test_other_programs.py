"""History beside Kafka consumers, `eventsourcing` applications and query engines."""

from __future__ import annotations

import asyncio
from pathlib import Path

import duckdb
import polars
import pyarrow.parquet as pq
import pytest
from confluent_kafka import Consumer

from cute_logger.client import Client
from cute_logger.client.eventsourcing import CuteAggregateRecorder, CuteDCBRecorder
from cute_logger.commands.history import parquet
from support.waiting import until

from .conftest import Site
from .test_import import ODD, contents

pytestmark = pytest.mark.slow


@pytest.mark.real
@pytest.mark.parametrize(("protocol", "topic"), [("classic", "logs"), ("consumer", "^l.gs$")])
async def test_kafka_group_without_a_commit_holds_back_only_its_topics(
    site: Site, protocol: str, topic: str
) -> None:
    for name in ("logs", "log"):
        await site.append("a", stream=name)
    settings = {"group.id": "billing", "group.protocol": protocol, "enable.auto.commit": False}
    consumer = Consumer(settings | {"bootstrap.servers": site.server.removeprefix("http://")})
    try:
        consumer.subscribe([topic])
        await until(lambda: asyncio.to_thread(lambda: consumer.poll(0.05) or consumer.assignment()))
        assert "group billing" in (await site.trim())["kept"]["reason"]
        assert (await site.copy("--trim-older-than=7d", pattern="log"))["trimmed"] == 1
    finally:
        await asyncio.to_thread(consumer.close)


async def test_groups_of_a_partition_omit_other_streams(site: Site) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.log.create_stream("orders")
    for group, name in zip("aabcd", ("logs@0", "orders", "logs@1", "@lo*", "@or*"), strict=True):
        await site.log.commit_offset(group, name, 0)
    groups = await site.log.groups(stream="logs@0")
    positions = [(group.name, at.stream, at.offset) for group in groups for at in group.streams]
    assert positions == [("a", "logs@0", 0), ("b", "logs@0", None), ("c", "@lo*", 0)]
    assert not await site.log.groups(stream="typo")


@pytest.mark.parametrize("recorder", [CuteAggregateRecorder, CuteDCBRecorder])
async def test_streams_of_the_eventsourcing_adapter_are_kept(site: Site, recorder: type) -> None:
    def start() -> None:
        with Client(site.server) as client:
            recorder(client, "logs")

    await asyncio.to_thread(start)
    await site.append("a")
    assert "eventsourcing" in (await site.trim())["kept"]["reason"]
    await asyncio.to_thread(start)


async def test_import_of_files_that_engines_have_rewritten(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await site.log.create_stream("logs", partitions=2)
    await site.log.produce("logs@0", ODD)
    await site.log.produce("logs@1", ODD[::-1])
    await site.copy()
    files = f"{site.path}/stream=logs/*/*.parquet"
    duckdb.sql(f"COPY (FROM '{files}' ORDER BY value) TO '{tmp_path}/duckdb.parquet'")
    frame = polars.read_parquet(files).sort("offset")
    frame.write_parquet(tmp_path / "polars.parquet")
    table = pq.read_table(site.path / "stream=logs")
    pq.write_table(table, tmp_path / "arrow.parquet", write_statistics=False, row_group_size=3)
    for name in ("duckdb", "polars", "arrow"):
        await site.log.create_stream(name, partitions=2)
        await site.cute("import", name, tmp_path / f"{name}.parquet")
        for suffix in ("@0", "@1"):
            assert await contents(site, name + suffix) == await contents(site, f"logs{suffix}")
    monkeypatch.setattr(parquet, "SORT_BYTES_MAX", 1)
    await site.cute("import", "polars", tmp_path / "polars.parquet")
    frame.drop("key").write_parquet(tmp_path / "fewer.parquet")
    frame.with_columns(offset=None).write_parquet(tmp_path / "null.parquet")
    frame.with_columns(headers=1).write_parquet(tmp_path / "type.parquet")
    errors = {"duckdb": "order it by", "fewer": "lacks key", "null": "offset", "type": "invalid"}
    for name, error in errors.items():
        done = await site.cute("import", "logs", tmp_path / f"{name}.parquet", code=1)
        assert error in done.stderr
