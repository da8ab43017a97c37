"""Backup commands read a checkpoint in parts, and hold one whole state at a time."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cute_logger.client import MisplacedKey
from cute_logger.commands.backup import batches, catalog, create
from cute_logger.commands.backup.location import Folder
from cute_logger.replication.state import roll_forward
from cute_logger.replication.state.machine import StateMachine
from cute_logger.replication.state.release import is_released
from cute_logger.storage.batches.batch import build_batch
from cute_logger.storage.errors import Damaged, IncompleteBatch
from cute_logger.storage.folder import checkpoint
from support.data_folders import flip
from support.waiting import until

from .test_archive import Site, open_site, site  # noqa: F401

pytestmark = pytest.mark.slow

# ruff: noqa: F811


def split(data: bytes, size: int) -> list[bytes]:
    return [data[start : start + size] for start in range(0, len(data), size)]


@pytest.mark.parametrize("size", [1, 7, 22, 1000])
def test_checkpoint_is_parsed_and_checked_in_parts_of_any_size(size: int) -> None:
    sections = [b"ab", b"", bytes(30)]
    data = b"".join(checkpoint.encode(sections))
    assert list(checkpoint.parse_lazily(split(data, size), "file")) == sections
    truncated = [data[:end] for end in range(len(data))]
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for damaged in (*truncated, *flipped, data + b"\0"):
        with pytest.raises(Damaged):
            list(checkpoint.parse_lazily(split(damaged, size), "file"))


@pytest.mark.parametrize("window_bytes", [1, 300, 10_000])
def test_piece_is_parsed_in_windows(window_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "WINDOW_BYTES", window_bytes)
    data = b"".join(
        build_batch(bytes(size), count=1, base_offset=offset, timestamp=0, max_timestamp=0).data
        for offset, size in enumerate([20, 20, 20, 20, 900, 20, 20])
    )
    assert b"".join(batch.data for batch in batches.batches_in(data)) == data
    with pytest.raises(IncompleteBatch):
        list(batches.batches_in(data[:-1]))


def test_failed_read_of_a_part_is_not_damage(tmp_path: Path) -> None:
    class Interrupted(Folder):
        def parts(self, name: str, size: int) -> Iterator[bytes]:
            yield self.read(name)[:3]
            raise ConnectionResetError

    location = Interrupted(str(tmp_path))
    name = catalog.write_with_digest(location, "cluster/checkpoints/1", b"intact")
    catalog.check_file(location, name)
    assert list(location.files()) == [name]
    location.remove(name)
    with pytest.raises(catalog.BadBackup, match="is missing"):
        catalog.check_file(location, name)


async def append_keys(site: Site, *keys: str) -> list[bool]:
    """Append with each key to two streams; return which appends were duplicates."""
    return [
        (await site.client.produce(stream, key, idempotency_key=key, create=True)).duplicate
        for key in keys
        for stream in ("orders", "invoices")
    ]


async def test_commands_release_a_state_before_they_load_the_next(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await append_keys(site, "a")
    async with site.following():
        await append_keys(site, "b", "c")
        await site.cute("create")
        await site.client.delete_stream("invoices")
    machines = list[StateMachine]()
    initialize = StateMachine.__init__

    def initialize_alone(self: StateMachine, *arguments: Any) -> None:
        for machine in machines:
            assert is_released(machine) or not machine.streams["orders"].keys.count
        initialize(self, *arguments)
        machines.append(self)

    monkeypatch.setattr(StateMachine, "__init__", initialize_alone)
    await site.cute("verify")
    await site.cute("restore-stream", "invoices")
    for options in ((), ("--until=orders:2",), ("--until=orders:2", "--no-archive")):
        await site.restore(*options)
        assert len(machines) > 1
        machines.clear()


async def test_roll_forward_restores_the_keys_of_each_stream(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(roll_forward, "NEW_KEYS_MAX", 3)
    await append_keys(site, "a")
    await site.cute("create")
    await append_keys(site, "b", "c", "d")
    await site.cute("create")
    async with site.restored("--until=orders:3") as restored:
        assert all(await append_keys(restored, "a", "b", "c"))
        assert not any(await append_keys(restored, "d"))


async def test_backups_and_roll_forward_keep_retries_across_added_partitions(site: Site) -> None:
    log = site.client
    await log.create_stream("prices", {"cleanup.policy": "compact"})
    await site.cute("create")
    await log.alter_stream("prices", {"cleanup.policy": "delete"})
    await log.produce("prices", "a", key="k", idempotency_key="before")
    await log.alter_stream("prices", partitions=2)
    await log.produce("prices@0", "b", key="k", idempotency_key="after")
    await log.produce("prices@1", "c", key="k")
    await log.produce("prices@1", "d", key="k")
    await site.cute("create")
    for options in (("--until=prices@1:1", "--no-archive"), ()):
        async with site.restored(*options) as restored:
            produce = partial(restored.client.produce, "prices@1", key="k")
            assert (await produce("a", idempotency_key="before")).duplicate
            assert not (await produce("b", idempotency_key="after")).duplicate


async def test_keys_of_a_rolled_forward_topic_are_checked_again(site: Site) -> None:
    log = site.client
    await log.create_stream("prices", {"cleanup.policy": "compact"}, partitions=2)
    home = (await log.produce("prices", "a", key="k")).stream
    other = "prices@1" if home == "prices@0" else "prices@0"
    with pytest.raises(MisplacedKey):  # the check has ended, or a tombstone would be throttled
        await log.produce(other, None, key="k")
    await site.cute("create")
    await log.alter_stream("prices", {"partitioner": "none"})
    for value in "bc":
        await log.produce(other, value, key="k")
    await site.cute("create")
    async with site.restored(f"--until={other}:1", "--no-archive") as restored:

        async def is_found_split() -> bool:
            return "prices" in (await restored.client.cluster()).split_topics

        await until(is_found_split)


async def test_large_checkpoint_is_reused_only_if_intact(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    await append_keys(site, "a")
    data = await create.BackupCalls(site.client).checkpoint()

    async def fetch_the_same(*_: object) -> bytes:
        return data

    monkeypatch.setattr(create, "PIECE_BYTES", len(data) - 1)
    monkeypatch.setattr(create._BackupRun, "_fetch_checkpoint", fetch_the_same)
    await site.cute("create")
    await site.cute("create")
    (stored,) = site.path.glob("*/checkpoints/*")
    flip(stored, 30)
    assert "its checksum does not match" in await site.cute("verify", code=1)
    await site.cute("create")
    assert await site.count() == 1
