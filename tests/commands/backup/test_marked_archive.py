"""A backup with envelopes and an archive with replay markers restore whole.

Nodes no longer write either: see `data_folders/marked_archive.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from data_folders.level_9 import GENERATED_KEY
from data_folders.marked_archive import NAME, TRANSACTION, append_as, values_of

from cute_logger.client import AsyncClient
from cute_logger.commands.backup.archive import Archive, archives_in
from cute_logger.commands.backup.catalog import load_manifest, manifest_names, read_checked
from cute_logger.commands.backup.location import Folder
from cute_logger.replication.raft.upstream import COMMAND
from cute_logger.replication.state.commands import AppendBatch, RaiseLevel, decode_commands
from cute_logger.replication.state.envelope import unwrap
from cute_logger.replication.state.sections import level_in
from cute_logger.storage.folder import checkpoint
from support.data_folders import copied, facts_of

from .test_released_backups import backup, count_sound, restored

pytestmark = pytest.mark.slow


@pytest.fixture
def url(tmp_path: Path) -> str:
    return str(copied(NAME, tmp_path))


def command_types_in(archive: Archive) -> list[set[type]]:
    """Return the types of the commands in each entry."""
    payloads = [payload for file in archive.pieces for _, payload in archive.read(file).entries]
    return [{*map(type, decode_commands(each[1:]))} for each in payloads if each[:1] == COMMAND]


def test_recording_has_envelopes_and_markers(url: str) -> None:
    location = Folder(url)
    (name,) = manifest_names(location)
    stored = read_checked(location, load_manifest(location, name).checkpoint)
    sections = checkpoint.parse(stored, name)
    assert (level_in(sections), level_in(map(unwrap, sections))) == (7, 9)
    assert sum(unwrap(section) != section for section in sections) > 1, "more than the level"
    (archive,) = archives_in(location, [name])
    assert any({AppendBatch, RaiseLevel} <= types for types in command_types_in(archive))


@pytest.mark.parametrize(
    ("options", "moment", "last_sequence"), [(["--no-archive"], "at_backup", 0), ([], "at_end", 9)]
)
async def test_cluster_is_restored_with_its_keys_and_producers(
    url: str, options: list[str], moment: str, last_sequence: int, tmp_path: Path
) -> None:
    facts = facts_of(NAME)
    async with restored(url, tmp_path / "new", *options) as client:
        assert await values_of(client) == facts[moment]
        assert (await client.transact(TRANSACTION, idempotency_key=GENERATED_KEY)).duplicate
        (node,) = (await client.cluster()).nodes
        assert await append_as(node.http, facts["producer"], last_sequence)


async def test_location_is_verified_and_its_stream_restored(url: str, node: Any) -> None:
    assert await count_sound(url) == 1
    await backup("restore-stream", url, "orders", "--server", node.config.http_url)
    async with AsyncClient(node.config.http_url) as client:
        assert await values_of(client) == facts_of(NAME)["at_end"]
