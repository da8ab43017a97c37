"""Short faults of a bucket: the retries of requests, and downloads that break off."""

from __future__ import annotations

import asyncio
import errno
import os
import uuid
from pathlib import Path

import pytest

from cute_logger.client import Unavailable
from cute_logger.commands.backup import location as location_module
from cute_logger.commands.backup.catalog import (
    BadBackup,
    check_file,
    load_manifest,
    manifest_names,
    read_checked,
    write_with_digest,
)
from cute_logger.commands.backup.deadlines import Watchdog
from cute_logger.commands.backup.location import (
    BrokenDownload,
    Folder,
    UnreachableLocation,
    parse_location,
)
from cute_logger.history import AsyncHistoryClient
from support.bucket_proxy import Cut, Refusal
from support.waiting import DEADLINE_S, until

from ..history.conftest import Site as HistorySite
from .test_archive import Site, open_site, site  # noqa: F401
from .test_bucket_faults import following, fsspec_config, location, proxy, server  # noqa: F401

pytestmark = pytest.mark.slow

# ruff: noqa: F811

UNAVAILABLE = Refusal(503, "ServiceUnavailable")
LOST = "the connection was lost"
PIECE = r"^GET /bucket/\S*/segments/"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(location_module, "DOWNLOAD_PAUSES_S", (0.0, 0.0))
    monkeypatch.setattr("botocore.retryhandler.delay_exponential", lambda **_: 0)


@pytest.fixture
async def bucket(site: Site, location) -> Site:
    """A site with two backups in a bucket, of which only the second has the stream `orders`."""
    site.path, site.location = location.url, location
    await site.cute("create")
    await site.client.produce("orders", "a", create=True)
    await site.cute("create")
    return site


SETTINGS = {
    "none": ({}, "", {}, 6),
    "another profile's mode": ({}, "[profile other]\nretry_mode = standard", {}, 6),
    "a mode in a variable": ({"AWS_RETRY_MODE": "standard"}, "", {}, 3),
    "a mode in the file": ({}, "[default]\nretry_mode = standard", {}, 3),
    "a mode in a profile": ({"AWS_PROFILE": "p"}, "[profile p]\nretry_mode = standard", {}, 3),
    "a mode for fsspec": ({}, "", {"mode": "standard"}, 3),
    "attempts in a variable": ({"AWS_MAX_ATTEMPTS": "2"}, "", {}, 2),
    "attempts in the file": ({}, "[default]\nmax_attempts = 2", {}, 2),
    "attempts for fsspec": ({}, "", {"total_max_attempts": 4}, 4),
    "retries for fsspec": ({}, "", {"max_attempts": 1}, 2),
}
"""Variables, the AWS config file, botocore's option `retries`, and the resulting attempts."""


@pytest.mark.parametrize("case", SETTINGS)
async def test_retries_are_patient_unless_the_user_chose_a_mode(
    proxy, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, case: str
) -> None:
    variables, text, retries, attempts = SETTINGS[case]
    pauses = []
    monkeypatch.setattr(
        "botocore.retryhandler.delay_exponential", lambda **_: pauses.append("legacy") or 0
    )
    (tmp_path / "config").write_text(text)
    monkeypatch.delenv("AWS_MAX_ATTEMPTS")
    for name, value in (variables | {"AWS_CONFIG_FILE": str(tmp_path / "config")}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setitem(fsspec_config.conf, "s3", {"config_kwargs": {"retries": retries}})
    fault = proxy.inject("^PUT", UNAVAILABLE)
    with pytest.raises(UnreachableLocation, match="unavailable"):
        await asyncio.to_thread(parse_location("s3://bucket/retries").write, "a", b"a")
    assert (fault.hits, bool(pauses)) == (attempts, not case.startswith("a mode"))


async def test_missing_profile_is_named(proxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_PROFILE", "nobody")
    with pytest.raises(UnreachableLocation, match=r"profile \(nobody\) could not be found"):
        await asyncio.to_thread(parse_location("s3://bucket/retries").files)


@pytest.mark.parametrize("cut", Cut)
async def test_download_that_breaks_off_is_repeated_and_then_blamed_on_the_connection(
    proxy, location, cut: Cut
) -> None:
    name = await asyncio.to_thread(write_with_digest, location, "cluster/piece", b"sound")
    fault = proxy.inject(f"^GET .*/{name}", cut, 1)
    assert await asyncio.to_thread(read_checked, location, name) == b"sound"
    assert fault.hits
    proxy.inject(f"^GET .*/{name}", cut)
    for read in (read_checked, check_file):
        with pytest.raises(BrokenDownload, match=f"{name}: {LOST}"):
            await asyncio.to_thread(read, location, name)
    assert list(await asyncio.to_thread(location.files)) == [name]


@pytest.mark.parametrize("part_bytes", [2, 100])
async def test_each_part_has_its_own_retries(proxy, location, monkeypatch, part_bytes) -> None:
    monkeypatch.setattr(location_module, "PART_BYTES", part_bytes)
    await asyncio.to_thread(location.write, "file", b"abcd")
    for start in (0, 2):
        proxy.inject(f"(?si)^GET .*range: bytes={start}-", Cut.CLOSED, 2)
    assert await asyncio.to_thread(b"".join, location.parts("file", 4)) == b"abcd"
    assert [fault.hits for fault in proxy.faults] == [2, 2 if part_bytes == 2 else 0]


async def test_outage_that_ends_in_a_lost_connection_marks_nothing(proxy, location) -> None:
    name = await asyncio.to_thread(write_with_digest, location, "cluster/piece", b"sound")
    proxy.inject(f"^GET .*/{name}", UNAVAILABLE, 1)
    proxy.inject(f"^GET .*/{name}", Cut.CLOSED)
    with pytest.raises(BrokenDownload):
        await asyncio.to_thread(read_checked, location, name)
    assert list(await asyncio.to_thread(location.files)) == [name]


async def test_server_error_blames_the_file_only_if_it_outlasts_a_listing(proxy, location) -> None:
    name = await asyncio.to_thread(write_with_digest, location, "cluster/piece", b"sound")
    proxy.inject(f"^GET .*/{name}", Refusal(500, "InternalError"), 1)
    assert await asyncio.to_thread(read_checked, location, name) == b"sound"
    proxy.inject(f"^GET .*/{name}", Refusal(500, "InternalError"))
    with pytest.raises(BadBackup, match="try again"):
        await asyncio.to_thread(read_checked, location, name)


async def test_process_that_stops_does_not_wait_for_a_retry(proxy, location, monkeypatch) -> None:
    monkeypatch.setattr(location_module, "DOWNLOAD_PAUSES_S", (2 * DEADLINE_S,))
    await asyncio.to_thread(location.write, "file", b"sound")
    proxy.inject("^GET", Cut.CLOSED)
    warnings = []
    watchdog = Watchdog(warnings.append)
    reading = asyncio.create_task(asyncio.to_thread(location.watched_by(watchdog).read, "file"))
    await until(lambda: warnings)
    watchdog.cancel()
    async with asyncio.timeout(DEADLINE_S):
        with pytest.raises(UnreachableLocation, match="abandoned"):
            await reading
        with pytest.raises(BrokenDownload):
            await asyncio.to_thread(location.watched_by(Watchdog(is_shutdown=True)).read, "file")
    assert warnings == ["a request to the location lost its connection; retrying"]


def test_mount_that_has_lost_its_server_marks_nothing(tmp_path: Path, monkeypatch) -> None:
    def disconnect(_: Path) -> bytes:
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))

    folder = Folder(str(tmp_path))
    name = write_with_digest(folder, "cluster/piece", b"sound")
    monkeypatch.setattr(Path, "read_bytes", disconnect)
    with pytest.raises(BrokenDownload, match=LOST):
        read_checked(folder, name)
    assert list(folder.files()) == [name]


@pytest.mark.parametrize("pattern", [PIECE, r"^GET /bucket/\S*/checkpoints/"])
async def test_commands_blame_the_connection_and_advise_no_older_backup(
    bucket: Site, proxy, pattern: str
) -> None:
    await bucket.client.delete_stream("orders")
    proxy.inject(pattern, Cut.CLOSED)
    for said in (
        await bucket.cute("verify", code=1),
        await bucket.restore(code=1),
        await bucket.cute("restore-stream", "orders", code=1),
    ):
        assert LOST in said
        assert "damage" not in said
        assert "--until" not in said
    assert not any("/damaged/" in name for name in await asyncio.to_thread(bucket.location.files))
    proxy.faults.clear()
    proxy.inject(pattern, Cut.CLOSED, 2)
    assert await bucket.count() == 1


async def test_restore_does_not_end_early_at_a_piece_of_the_archive_that_breaks_off(
    bucket: Site, proxy
) -> None:
    def has_archived() -> bool:
        return any(b"late" in bucket.location.read(n) for n in bucket.location.files("archive"))

    async with following(bucket.node, bucket.location):
        await bucket.client.produce("orders", "late")
        await until(lambda: asyncio.to_thread(has_archived))
    proxy.inject(r"^GET /bucket/\S*/archive/", Cut.CLOSED)
    assert LOST in await bucket.restore(code=1)
    assert LOST in await bucket.cute("verify", code=1)
    proxy.faults.clear()
    assert await bucket.count() == 2


async def test_backup_replaces_a_piece_whose_download_always_breaks_off(
    bucket: Site, proxy
) -> None:
    (*_, newest) = await asyncio.to_thread(manifest_names, bucket.location)
    name = max((await asyncio.to_thread(load_manifest, bucket.location, newest)).pieces)
    proxy.inject(f"^GET .*/{name}", Cut.CLOSED)
    said = await bucket.cute("create")
    assert "1 stored piece could not be checked" in said
    assert "damaged" not in said
    assert await bucket.count() == 1
    assert "warning" not in await bucket.cute("create")


@pytest.mark.parametrize("suffix", ["parquet", "json"])
async def test_history_blames_the_connection(bucket: Site, proxy, suffix: str) -> None:
    url, server_url = f"s3://bucket/{uuid.uuid4()}", bucket.node.config.http_url
    history = HistorySite(bucket.client, server_url, url)
    await history.append("a")
    await history.trim()
    proxy.inject(rf"^GET \S*\.{suffix} ", Cut.CLOSED)
    for words in (("history", "verify", url), ("import", "logs", url)):
        done = await history.cute(*words, code=1)
        assert LOST in done.stderr
        assert "damaged" not in done.stderr + done.stdout.decode()
    async with AsyncHistoryClient(url, server_url) as log:
        with pytest.raises(Unavailable, match=LOST):
            await log.read("logs")
        proxy.faults.clear()
        proxy.inject(rf"^GET \S*\.{suffix} ", Cut.CLOSED, 2)
        assert [each.value for each in await log.read("logs")] == [b"a"]
