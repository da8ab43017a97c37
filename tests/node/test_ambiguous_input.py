"""Input that could mean two things: a string or a number, a text or a file, a time or a path."""

from __future__ import annotations

import io
import json
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cute_logger.client import AsyncClient, ConditionFailed, NoMatch, Record, TxAppend
from cute_logger.common.moments import NOT_BEFORE, due_ms
from cute_logger.node.setting_values import parse_path
from support.command import cute_here

pytestmark = pytest.mark.slow


@pytest.fixture
async def log(node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    async with AsyncClient(node.config.http_url) as client:
        await client.create_stream("s")
        yield client


@pytest.fixture
def run(node):
    return lambda *words, **options: cute_here(*words, "--server", node.config.http_url, **options)


@pytest.mark.parametrize("kind", ["btree", "bloom"])
async def test_no_match_of_a_string_conflicts_with_the_literal_it_spells(log, kind):
    await log.create_index("s", "id", "value:/id", kind=kind)
    literals = ["4711", "-1.5", "true", "null", str(2**70)]
    await log.produce("s", [f'{{"id": {each}}}' for each in [*literals, '"42"']])
    for taken in [*literals, "42"]:
        with pytest.raises(ConditionFailed):
            await log.produce("s", "{}", only_if=NoMatch("id", taken, -1))
        with pytest.raises(ConditionFailed):
            await log.transact([TxAppend("s", "{}", only_if=NoMatch("id", taken, -1))])
    with pytest.raises(ConditionFailed):
        await log.produce("s", "{}", only_if=NoMatch("id", 42, -1))
    await log.produce("s", "{}", only_if=NoMatch("id", '"4711"', -1))
    await log.produce("s", "{}", only_if=[NoMatch("id", str(n), -1) for n in range(100, 200)])


async def test_no_match_on_keys_compares_only_the_text(log):
    await log.create_index("s", "key", "key")
    await log.produce("s", [Record(b"", b'"7"'), Record(b"", b"7.0")])
    await log.produce("s", "", key="7", only_if=NoMatch("key", "7", -1))
    with pytest.raises(ConditionFailed):
        await log.produce("s", "", only_if=NoMatch("key", "7", -1))


async def test_produce_refuses_the_name_of_a_missing_file(log, run):
    names = ["events.ndjson", "a.parquet", "*.csv", "app.log.1", "in/x", "my events.ndjson"]
    for words in [*([name] for name in names), ["events", "--rows"]]:
        done = await run("produce", "s", *words)
        assert (done.code != 0, "no such file" in done.stderr) == (True, True), words
    assert await log.read("s") == []


async def test_produce_takes_text(log, run, tmp_path):
    texts = ["why?", "2 * 3", '{"a":[1]}', "[1,2]", "[INFO] started"]
    for words in [*([text] for text in texts), ["GET", "/index.html"]]:
        assert (await run("produce", "s", *words)).code == 0, words
    (tmp_path / "work" / "a.csv").write_text("the file")
    values = ["a.csv", "", "note: b\r"]
    assert (await run("produce", "s", *(f"--value={each}" for each in values))).code == 0
    found = [record.value.decode() for record in await log.read("s")]
    assert found == [*texts, "GET /index.html", *values]
    assert "--value cannot be used" in (await run("produce", "s", "a.csv", "--value", "b")).stderr


async def test_produce_takes_labelled_text_but_no_remote_path(log, run):
    for words in (["Incident: rolled back"], ["ERROR:", "disk", "full"]):
        assert (await run("produce", "s", *words, "--key", "7")).code == 0, words
    for name in ("s3://bucket/events", "nas:events", "ERROR:root:no"):
        done = await run("produce", "s", name)
        assert (done.code, f"--value {name}" in done.stderr) == (2, True)
    found = [record.value for record in await log.read("s", key="7")]
    assert found == [b"Incident: rolled back", b"ERROR: disk full"]


async def test_jobs_with_an_empty_or_fractional_time_are_delivered(node, log):
    past = time.time() - 5
    times = ["", " ", "-1", str(past), f"{past * 1000:.2f}", f"{past + 3600:.1f}"]
    records = [{"value": "", "headers": {NOT_BEFORE: each}} for each in times]
    await node.call("POST", "/v1/streams/s/records", status=200, json={"records": records})
    await log.produce("s", [Record(b"", headers={NOT_BEFORE: each}) for each in times])
    path = "/v1/groups/w/streams/s/jobs"
    taken = await node.call("POST", path, status=200, json={"take": 20, "wait_ms": 10_000})
    assert [job["record"]["offset"] for job in taken["jobs"]] == [0, 1, 2, 3, 4, 6, 7, 8, 9, 10]


def test_fractional_due_time_is_never_early():
    assert (due_ms("1769850000000.1"), due_ms("1769850000.25")) == (1769850000001, 1769850000250)


async def test_import_keeps_any_exported_due_time(log, run):
    times = ["2026-01-31T12:00:00", "", "1769850000", "1.5", "soon"]
    lines = [{"offset": 0, "value": "", "headers": {NOT_BEFORE: each}} for each in times]
    done = await run("import", "s", stdin="\n".join(map(json.dumps, lines)).encode())
    assert done.code == 0, done.stderr
    assert [record.headers[NOT_BEFORE] for record in await log.read("s")] == times


def test_a_path_can_contain_a_time_of_day():
    for path in ("backup-2026-12-26T08:00:00+00:00", "08:00/n1", "db@2026-12-26_8:00"):
        assert parse_path(path) == path
    for path in ("nas:backups", "nas1:2026", "s3:/b-08:00", "me@nas:08:00"):
        with pytest.raises(ValueError, match="not a local path"):
            parse_path(path)


async def test_milliseconds_need_no_unit_from_a_minute_on(log, run):
    assert (await run("backup", "create", "b-08:00:00", "--keep", "2592000000")).code == 0
    token = ("token", "create", "t", "--role", "read", "--expires")
    assert "has no unit" in (await run(*token, "59999")).stderr
    assert (await run(*token, "60000")).code == 0


async def test_stream_rm_does_not_ask_on_a_redirected_stderr(log, run, monkeypatch):
    terminal = io.StringIO("n\n")
    terminal.isatty = lambda: True  # type: ignore[method-assign]
    monkeypatch.setattr("sys.stdin", terminal)
    assert (await run("stream", "rm", "s")).code == 0
    assert "s" not in [stream.name for stream in await log.streams()]
