"""The pages on history: their commands and queries run as printed, with equal results."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

import pytest

from cute_logger import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster
from support.command import cute_here
from support.extent import beyond_sample
from support.parquet import rows_in
from support.sessions import output_below, session_of

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "history.md").read_text() + (DOCS / "reference/history.md").read_text()
DUCKDB, _, ERRORS, WITH_TODAY, POLARS, SPARK = re.findall(
    r"^```python\n(.*?)^```$", PAGE, re.M | re.S
)
DAY_MS = 86_400_000
NOW_MS = int(time.time()) * 1000
NAMES = ["007", "1e3", "2024", "2026-01-01", "a.b_c-d", "true", "null"]
"""Streams whose names look like something else."""
PROGRAMS = {
    "duckdb": f"""{DUCKDB}{ERRORS}{WITH_TODAY}
assert duckdb.sql("SELECT value FROM history WHERE stream = 'null'").fetchall() == [("x",)]
streams = duckdb.sql("SELECT stream, count(timestamp + INTERVAL 1 DAY) FROM history GROUP BY 1")
results = errors_per_day, customer, orders_per_customer, streams.fetchall()""",
    "polars": f"""{POLARS}
assert history.filter(stream="null").collect().height == 1
streams = history.group_by("stream").agg(pl.col("timestamp").count()).collect()
results = errors_per_day.rows(), customer.rows(), orders_per_customer.rows(), streams.rows()""",
    "spark": f"""{SPARK}
streams = spark.sql("SELECT stream, count(timestamp) FROM history GROUP BY 1").collect()
results = errors_per_day, customer, orders_per_customer, streams""",
}


def without_sizes(output: str) -> str:
    """Remove the sizes of files, which depend on the version of pyarrow."""
    return re.sub(r"[\d.]+ KiB", "", output)


async def copy_a_recreated_stream(log: AsyncClient, cute) -> None:
    """Copy six records, of which three are in two generations, at other offsets."""
    old = [Record(value, key="c1", timestamp=NOW_MS) for value in ("trimmed", "erased")]
    kept = [Record(value, timestamp=NOW_MS) for value in ("twice", "twice", b"\xff")]
    await log.produce("sales", old + kept, create=True)
    await cute("cute history copy sales /mnt/history")
    await log.delete_stream("sales")
    await log.produce("sales", [*kept, Record("new")], create=True)
    await cute("cute history copy sales /mnt/history --new-generation")


@pytest.mark.parametrize("engines", ["duckdb polars", beyond_sample("spark")])
async def test_commands_and_queries(engines: str, tmp_path: Path) -> None:
    if engines == "spark":
        pytest.importorskip("pyspark", reason="needs the extra spark, and Java")

    async def cute(line: str, shown: str = "") -> None:
        command, _, file = line.replace("/mnt", str(tmp_path)).partition(" > ")
        done = await cute_here(*shlex.split(command)[1:], CUTE_SERVER=cluster.url("n1"))
        assert done.code == 0, done.stderr
        if shown:
            assert without_sizes(done.stdout.decode()) == without_sizes(shown)
        if file:
            (tmp_path / file).write_bytes(done.stdout)

    async with (
        ProcessCluster.running(tmp_path / "node", count=1) as cluster,
        AsyncClient(cluster.urls) as log,
    ):
        levels = [(400, "ERROR"), (300, "ERROR"), (300, "INFO"), (2, "ERROR"), (2, "ERROR")]
        lines = [Record.with_json({"level": b}, timestamp=NOW_MS - a * DAY_MS) for a, b in levels]
        far = Record("", timestamp=2**63 - 1, offset=0)
        odd = [Record("not JSON"), Record(b"\xff"), Record(None), far]
        await log.produce("logs", lines + odd, create=True)
        await log.create_stream("orders", partitions=2)
        await log.produce("orders@0", "pear", key="alice", timestamp="2026-01-15T00:00Z")
        await log.produce("orders@0", "plum", key="alice")
        await log.produce("orders@1", "fig", key="bob")
        for name in NAMES:
            await log.produce(name, "x", create=True)
        await cute(f"cute history copy {','.join(NAMES)} /mnt/history")
        await copy_a_recreated_stream(log, cute)
        steps = session_of(PAGE)
        (export,) = (line for line, _ in steps if line.startswith("cute export"))
        _, expire = (line for line, _ in steps if line.startswith("cute history expire"))
        for line, shown in steps:
            if line not in (export, expire):
                await cute(line, shown)
        assert [each.value for each in await log.read("replay")] == [b"pear"]
        await log.produce("orders@0", "new", key="alice")
        await log.produce("orders@1", "new", key="bob")
        await cute(export)
    days = [f"{datetime.fromtimestamp(NOW_MS / 1000 - n * 86_400, UTC):%F}" for n in (300, 2)]
    for engine in engines.split():
        program = f"{PROGRAMS[engine]}\nimport json\nprint(json.dumps(results, default=str))"
        variables = ("env", "SPARK_LOCAL_IP=127.0.0.1")
        printed = subprocess.check_output(  # noqa: ASYNC221
            (*variables, sys.executable, "-c", program), cwd=tmp_path
        )
        if engine == "duckdb":
            assert printed.decode().startswith(output_below(PAGE, DUCKDB))
        errors, customer, orders, streams = json.loads(printed.splitlines()[-1])
        assert errors == [[days[0], 1], [days[1], 2]], engine
        assert customer == [["pear"], ["plum"]], engine
        assert orders == [["alice", 3], ["bob", 2]], engine
        assert dict(streams) == dict.fromkeys(NAMES, 1) | {"logs": 8, "orders": 3, "sales": 6}, (
            engine
        )
    await cute(expire)
    assert [row.offset for row in rows_in(tmp_path / "history", "logs")] == [*range(1, 9)]
