"""History export to an S3 server whose users can access only one prefix."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from cute_logger.client import Unavailable
from cute_logger.commands.backup.location import UnreadableFile, parse_location
from cute_logger.history import AsyncHistoryClient
from support.command import start_cute

from ..backup.test_object_storage import DENIED, Guarded, storage  # noqa: F401
from .conftest import Site

pytestmark = pytest.mark.slow

s3fs = pytest.importorskip("s3fs")


@pytest.fixture
def bucket(site: Site, storage: dict[str, str], request: Any) -> Iterator[Site]:  # noqa: F811
    s3fs.S3FileSystem.clear_instance_cache()
    yield replace(site, path=f"s3://bucket/cute/{request.node.name}", variables=storage)
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.real
async def test_concurrent_runs_then_trim_verify_and_import(bucket: Site) -> None:
    await bucket.append(*"abc")
    words = ("history", "copy", "logs", bucket.path, "--json", "--server", bucket.server)
    runs = [await start_cute(*words, **bucket.variables) for _ in range(2)]
    outputs = await asyncio.gather(*(run.communicate() for run in runs))
    assert [stderr for _, stderr in outputs] == [b"", b""]
    assert sum(json.loads(stdout)["streams"][0]["records"] for stdout, _ in outputs) == 3
    await bucket.append("d")
    assert (await bucket.trim())["trimmed"] == 4
    await bucket.cute("history", "verify", bucket.path)
    await bucket.cute("import", "logs", bucket.path)
    assert [each.value for each in await bucket.log.read("logs")] == [b"a", b"b", b"c", b"d"]


async def test_verify_tells_lost_commits_from_an_empty_location(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "has no history" in (await bucket.cute("history", "verify", bucket.path, code=1)).stderr
    await bucket.append("a")
    await bucket.copy()
    for name, value in bucket.variables.items():
        monkeypatch.setenv(name, value)
    location = parse_location(bucket.path)
    for name in await asyncio.to_thread(location.files, "_history/commits"):
        await asyncio.to_thread(location.remove, name)
    told = (await bucket.cute("history", "verify", bucket.path, code=1)).stderr
    assert "belongs to no commit" in told


async def test_idle_run_makes_the_same_requests_whatever_the_history(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve, requests, seen = Guarded.__call__, [], []

    def counting(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        requests.append((environ["REQUEST_METHOD"], "stream%3D" in environ["QUERY_STRING"]))
        return serve(self, environ, start)

    monkeypatch.setattr(Guarded, "__call__", counting)
    for commits in (1, 3):
        for _ in range(commits):
            await bucket.append("a")
            await bucket.trim()
        requests.clear()
        await bucket.trim()
        seen.append([*requests])
    assert seen[0] == seen[1]
    assert set(seen[0]) == {("GET", False)}


async def test_refused_write_and_missing_bucket_trim_nothing(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve = Guarded.__call__

    def refusing(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        self.is_open = True
        if environ["REQUEST_METHOD"] != "PUT" or "/stream=" not in environ["PATH_INFO"]:
            return serve(self, environ, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [DENIED]

    await bucket.append("a")
    with monkeypatch.context() as patch:
        patch.setattr(Guarded, "__call__", refusing)
        for url, reason in ((bucket.path, "access denied"), ("s3://typo/x", "no such bucket")):
            done = await bucket.cute("history", "copy", "*", url, "--trim-older-than=1d", code=1)
            assert reason in done.stderr
    assert await bucket.start() == 0
    assert (await bucket.trim())["trimmed"] == 1
    for name, value in bucket.variables.items():
        monkeypatch.setenv(name, value)
    assert len(await asyncio.to_thread(parse_location(bucket.path).files, "stream=logs")) == 1


async def test_refused_deletion_trims_nothing_and_adds_no_duplicate(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve = Guarded.__call__

    def refusing(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        if environ["REQUEST_METHOD"] not in ("DELETE", "POST"):
            return serve(self, environ, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [DENIED]

    await bucket.append("a")
    words = ("history", "copy", "logs", bucket.path, "--trim-older-than=1d")
    with monkeypatch.context() as patch:
        patch.setattr(Guarded, "__call__", refusing)
        for _ in range(2):
            assert "delete permissions" in (await bucket.cute(*words, code=1)).stderr
    assert await bucket.start() == 0
    result = await bucket.trim()
    assert (result["records"], result["trimmed"]) == (0, 1)


async def test_expiry_in_a_bucket(bucket: Site) -> None:
    await bucket.append("a")
    await bucket.copy()
    await bucket.cute("history", "expire", bucket.path, "*", "--older-than=30d")
    done = await bucket.cute("history", "verify", bucket.path, "--json")
    assert json.loads(done.stdout)["generations"][0]["expired"] == 1
    assert (await bucket.trim())["trimmed"] == 1


async def test_denied_read_of_a_listed_file_causes_no_further_listing(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve, listings = Guarded.__call__, []

    def refusing(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        if "prefix=" in environ["QUERY_STRING"]:
            listings.append(environ["QUERY_STRING"])
            return serve(self, environ, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [] if environ["REQUEST_METHOD"] == "HEAD" else [DENIED]

    for name, value in bucket.variables.items():
        monkeypatch.setenv(name, value)
    location = parse_location(bucket.path)
    await asyncio.to_thread(location.write, "folder/a", b"a")
    monkeypatch.setattr(Guarded, "__call__", refusing)
    (name,) = await asyncio.to_thread(location.files, "folder")
    with pytest.raises(UnreadableFile):
        await asyncio.to_thread(location.read, name)
    assert len(listings) == 1
    assert await asyncio.to_thread(location.exists, name)


def test_file_that_appears_just_after_a_denied_read_is_read(
    storage: dict[str, str],  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    serve = Guarded.__call__
    refusals = [DENIED]

    def missing_at_first(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        if not refusals or not environ["PATH_INFO"].endswith("/head.json"):
            return serve(self, environ, start)
        start("403 Forbidden", [("Content-Type", "application/xml")])
        return [refusals.pop()]

    for name, value in storage.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    location = parse_location("s3://bucket/cute/appearing")
    location.write("head.json", b"{}")
    monkeypatch.setattr(Guarded, "__call__", missing_at_first)
    assert location.read("head.json") == b"{}"
    assert not refusals
    s3fs.S3FileSystem.clear_instance_cache()


async def test_replay_reads_a_file_with_one_request_and_tells_its_errors_apart(
    bucket: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve, faults, methods = Guarded.__call__, {}, []

    def failing(self: Guarded, environ: dict[str, Any], start: Any) -> Any:
        method, name = environ["REQUEST_METHOD"], environ["PATH_INFO"]
        methods.extend([method] if name.endswith(".parquet") else [])
        if method != "GET" or not (fault := faults.get(name.rpartition(".")[2])):
            return serve(self, environ, start)
        start(fault, [("Content-Type", "application/xml")])
        return [DENIED.replace(b"AccessDenied", fault[4:].encode())]

    await bucket.append("a")
    await bucket.trim()
    s3fs.S3FileSystem.clear_instance_cache()
    for name, value in (bucket.variables | {"AWS_MAX_ATTEMPTS": "1"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(Guarded, "__call__", failing)
    async with AsyncHistoryClient(bucket.path, bucket.server) as log:
        faults = {"json": "500 InternalError"}
        with pytest.raises(Unavailable):
            await log.read("logs")
        faults = {"parquet": "403 InvalidObjectState"}
        with pytest.raises(Unavailable, match="cold storage"):
            await log.read("logs")
        faults, methods = {}, []
        assert (len(await log.read("logs")), methods) == (1, ["GET"])
