"""A bucket that stalls, is slow or refuses: deadlines, messages, and how the archiver ends."""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from io import BytesIO

import pytest

from cute_logger.client import AsyncClient
from cute_logger.client.api.backups import BackupCalls
from cute_logger.commands.backup import archiver, deadlines
from cute_logger.commands.backup.catalog import read_checked, write_with_digest
from cute_logger.commands.backup.location import (
    PART_BYTES,
    BackupLocation,
    RejectedKey,
    UnreachableLocation,
    parse_location,
)
from cute_logger.commands.backup.reuse import is_intact
from support.bucket_proxy import BucketProxy, Refusal, Stall, moto_bucket
from support.waiting import until

from ...node.conftest import Node

pytestmark = pytest.mark.slow

s3fs = pytest.importorskip("s3fs")
fsspec_config = pytest.importorskip("fsspec.config")
s3_session = pytest.importorskip("cute_logger.commands.backup.s3_session")

UNKNOWN_KEY = Refusal(403, "InvalidAccessKeyId")
WRONG_SIGNATURE = Refusal(403, "SignatureDoesNotMatch")


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    with moto_bucket() as url:
        yield url


@pytest.fixture
async def proxy(server: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[BucketProxy]:
    for module in (deadlines, s3_session, archiver):
        monkeypatch.setattr(module, "POLL_S", 0.02)
    monkeypatch.setattr(archiver, "RETRY_S", 0.01)
    monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)
    s3fs.S3FileSystem.clear_instance_cache()
    async with BucketProxy(server).serving() as proxy:
        for name, value in (proxy.variables | {"AWS_MAX_ATTEMPTS": "1"}).items():
            monkeypatch.setenv(name, value)
        yield proxy
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.fixture
def location(proxy: BucketProxy) -> BackupLocation:
    """A location whose libraries do not retry."""
    return parse_location(f"s3://bucket/{uuid.uuid4()}")


@pytest.fixture
def impatient(proxy: BucketProxy, monkeypatch: pytest.MonkeyPatch) -> BackupLocation:
    """A location that retries after a quarter of a second, as often as a busy machine needs."""
    monkeypatch.setitem(fsspec_config.conf, "s3", {"config_kwargs": {"read_timeout": 0.25}})
    monkeypatch.setattr(s3fs.S3FileSystem, "retries", 100)
    monkeypatch.setattr(s3_session, "TIMEOUTS_MAX", 1000)
    monkeypatch.setattr(s3_session, "UPLOAD_TIMEOUTS_MAX", 1000)
    return parse_location(f"s3://bucket/{uuid.uuid4()}")


async def test_stalled_requests_are_retried_with_a_warning(proxy, impatient, caplog) -> None:
    data = random.Random(0).randbytes(PART_BYTES + 1)
    for stall in (Stall.HEADERS, Stall.BODY, Stall.RESPONSE):
        proxy.inject("^PUT", stall, 1)
    for stall in (Stall.HEADERS, Stall.DOWNLOAD):
        proxy.inject("^GET", stall, 1)
    await asyncio.to_thread(impatient.upload, "large", BytesIO(data))
    assert await asyncio.to_thread(b"".join, impatient.parts("large", len(data))) == data
    assert all(fault.hits for fault in proxy.faults)
    assert "without progress; retrying" in caplog.text


async def test_silent_bucket_ends_every_call(proxy, impatient, monkeypatch) -> None:
    monkeypatch.setattr(s3_session, "TIMEOUTS_MAX", 3)
    monkeypatch.setattr(s3_session, "UPLOAD_TIMEOUTS_MAX", 3)
    proxy.inject("", Stall.HEADERS)
    calls = [
        (impatient.write, "written", b"a"),
        (impatient.create, "a", b"a"),
        (impatient.move, "a", "b"),
        (impatient.read, "a"),
        (impatient.exists, "a"),
        (impatient.remove, "a"),
        (impatient.files,),
    ]

    async def fail(*call) -> None:
        with pytest.raises(UnreachableLocation, match=r"without progress; check the server"):
            await asyncio.to_thread(*call)

    await asyncio.gather(*(fail(*call) for call in calls))
    assert sum("/written" in line for line in proxy.requests) <= 2  # the limit was doubled


async def test_commands_outlast_an_outage_that_the_archiver_reports(proxy, monkeypatch) -> None:
    async def time_out(*_: object) -> None:
        nonlocal attempts
        attempts += 1
        raise s3_session.ReadTimeoutError(endpoint_url="")

    monkeypatch.setattr(s3_session.AIOHTTPSession, "send", time_out)
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "200")
    monkeypatch.setattr("botocore.retryhandler.delay_exponential", lambda **_: 0)
    command = parse_location("s3://bucket/outage")
    following = archiver.Archiver(None, None, command, every_s=1, keep_s=1, say=print)._location
    for expected, *call in [
        (125, command.read, "a"),
        (5, command.write, "a", b"a"),
        (7, following.read, "a"),
        (3, following.write, "a", b"a"),
    ]:
        attempts = 0
        with pytest.raises(UnreachableLocation, match="without progress"):
            await asyncio.to_thread(*call)
        assert attempts == expected


@pytest.mark.real
async def test_upload_that_progresses_outlasts_its_limit(proxy, monkeypatch) -> None:
    """The session's clock advances a second for each 4 KiB that the proxy forwards."""
    forward = proxy._forward

    class Clock:
        seconds = 0.0

        def monotonic(self) -> float:
            return self.seconds

    async def count(data: bytes, writer: asyncio.StreamWriter) -> None:
        Clock.seconds += len(data) / 4096
        await forward(data, writer)

    monkeypatch.setattr(s3_session, "time", Clock())
    monkeypatch.setattr(proxy, "_forward", count)
    monkeypatch.setitem(fsspec_config.conf, "s3", {"config_kwargs": {"read_timeout": 80}})
    proxy.bytes_per_s = 2 << 20
    await asyncio.to_thread(parse_location("s3://bucket/slow").write, "a", bytes(1 << 20))
    assert Clock.seconds > 3 * 80
    assert len(proxy.requests) == 1


async def test_error_names_the_remedy(proxy, location) -> None:
    unsupported = Refusal(400, "InvalidArgument", "Unsupported header x-amz-checksum-crc32")
    for pattern, refusal, remedy, kind in [
        ("", UNKNOWN_KEY, "AWS_ACCESS_KEY_ID", RejectedKey),
        ("", WRONG_SIGNATURE, "AWS_SECRET_ACCESS_KEY", RejectedKey),
        ("", Refusal(400, "ExpiredToken"), "AWS_SESSION_TOKEN", RejectedKey),
        ("^PUT", WRONG_SIGNATURE, "=when_required", UnreachableLocation),
        ("^PUT", unsupported, "=when_required", UnreachableLocation),
        ("^PUT", Refusal(411, "MissingContentLength"), "=when_required", UnreachableLocation),
        ("", Refusal(403, "AccessDenied"), "permissions", UnreachableLocation),
        ("", Refusal(403, "RequestTimeTooSkewed"), "clock", UnreachableLocation),
        ("", Refusal(400, "AuthorizationHeaderMalformed"), "_REGION", UnreachableLocation),
        ("", Refusal(403, "QuotaExceeded"), "quota", UnreachableLocation),
        ("", Refusal(413, ""), "body size limit", UnreachableLocation),
        ("", Refusal(503, "SlowDown"), "throttling", UnreachableLocation),
        ("", Refusal(502, "BadGateway"), r"unavailable \(No\): check", UnreachableLocation),
        ("", Refusal(404, "NoSuchBucket"), "create it", UnreachableLocation),
    ]:
        proxy.faults.clear()
        proxy.inject(pattern, refusal)
        with pytest.raises(UnreachableLocation, match=remedy) as raised:
            await asyncio.to_thread(location.write, "a", b"a")
        assert raised.type is kind


async def test_fault_of_the_bucket_marks_no_file_as_damaged(proxy, location) -> None:
    name = await asyncio.to_thread(write_with_digest, location, "cluster/piece", b"a")
    for refusal in (Refusal(503, "SlowDown"), UNKNOWN_KEY, Refusal(502, "")):
        proxy.inject("^GET", refusal)
        with pytest.raises(UnreachableLocation):
            await asyncio.to_thread(read_checked, location, name)
        proxy.faults.clear()
        assert list(await asyncio.to_thread(location.files)) == [name]


async def test_file_that_alone_stays_unavailable_is_damaged(proxy, location) -> None:
    """MinIO responds with 503 for an object that has lost too many of its shards."""
    name = await asyncio.to_thread(write_with_digest, location, "cluster/piece", b"a")
    for refusal in (Refusal(503, "SlowDown"), Refusal(503, "SlowDownRead")):
        proxy.inject(f"^GET .*/{name}", refusal)
        assert not await asyncio.to_thread(is_intact, location, name)
        proxy.faults.clear()
        proxy.inject(f"^GET .*/{name}", refusal, 1)  # an outage that ends before the listing
        assert await asyncio.to_thread(is_intact, location, name)


async def test_credentials_that_appear_later_are_used(location, monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.delenv("AWS_ACCESS_KEY_ID")
        with pytest.raises(UnreachableLocation, match="no credentials"):
            await asyncio.to_thread(location.files)
    assert await asyncio.to_thread(location.files) == {}


@asynccontextmanager
async def following(node: Node, location: BackupLocation) -> AsyncIterator[asyncio.Task[None]]:
    async with AsyncClient(node.config.http_url) as client:
        calls = BackupCalls(client)
        running = archiver.Archiver(calls, calls, location, every_s=0.01, keep_s=1e6, say=print)
        task = asyncio.create_task(running.run())
        try:
            yield task
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


def archived(location: BackupLocation) -> bytes:
    return b"".join(map(location.read, location.files("archive")))


async def until_archiving(node: Node, location: BackupLocation) -> None:
    await until(lambda: asyncio.to_thread(location.files, "archive"))
    await node.create("orders")


async def test_stopping_archiver_replaces_a_stalled_upload(node, proxy, location) -> None:
    stall = proxy.inject("^PUT .*/archive/", Stall.HEADERS, 1)
    async with following(node, location) as task:
        await until(lambda: stall.hits)
    assert task.cancelled()
    assert await asyncio.to_thread(archived, location)


async def test_stopping_archiver_abandons_its_last_write(
    node, proxy, location, monkeypatch
) -> None:
    monkeypatch.setattr(deadlines, "SHUTDOWN_S", 0.1)
    stall = proxy.inject("^PUT .*/archive/", Stall.HEADERS)
    async with following(node, location) as task:
        await until(lambda: stall.hits)
    with pytest.raises(UnreachableLocation, match="without progress"):
        task.result()


async def test_stopping_archiver_abandons_a_backup(node, proxy, monkeypatch) -> None:
    monkeypatch.setitem(fsspec_config.conf, "s3", {"config_kwargs": {"read_timeout": 86_400}})
    stall = proxy.inject("^PUT", Stall.HEADERS)
    async with following(node, parse_location("s3://bucket/abandoned")) as task:
        await until(lambda: stall.hits)
    assert task.cancelled()


async def test_only_a_rejected_key_ends_the_archiver(node, proxy, location, monkeypatch) -> None:
    monkeypatch.setattr(archiver, "REJECTED_S", 0)
    monkeypatch.setattr(archiver, "RETRY_S_MAX", 0.01)
    async with following(node, location) as task:
        await until_archiving(node, location)
        for refusal in (Refusal(503, "SlowDown"), Refusal(403, "AccessDenied"), WRONG_SIGNATURE):
            proxy.inject("^PUT", UNKNOWN_KEY, 1)
            proxy.inject("^PUT", refusal, 2)
        await node.append("orders", "survivor")
        await until(lambda: asyncio.to_thread(lambda: b"survivor" in archived(location)))
        assert not task.done()
        proxy.inject("", UNKNOWN_KEY)
        await node.append("orders", "rejected")
        with pytest.raises(RejectedKey, match="restart the archiver"):
            await task
    async with following(node, location) as task:  # a new key that is not valid yet
        with pytest.raises(RejectedKey, match="restart the archiver"):
            await task
    proxy.faults.clear()
    async with following(node, location):
        await until(lambda: asyncio.to_thread(lambda: b"rejected" in archived(location)))
