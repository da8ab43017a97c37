"""Nodes of 0.13.0 apply a sorted pass's runs, and take over from it after a rollback."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from random import Random

from cute_logger.client import AsyncClient, Record
from cute_logger.testing.cluster import ProcessCluster, Site
from support.builds import command_of
from support.command import cute
from support.processes import PATIENT
from support.releases import BY_VERSION
from support.waiting import DEADLINE_S, until

from .test_oversized_segments import restart_with

KEYS = 200
SMALL_SORTS = """
from pathlib import Path
from cute_logger.replication.streams.compaction.merging import PassWork, Step

create, step = PassWork.__init__, PassWork.step

def create_with_few_keys(work, files, plan, keys_max, sort=None):
    create(work, files, plan, 20, sort)

def step_unless_held(work):
    if work.is_sorting and work._planner.sort_bytes:
        Path(__file__).with_name(f"{work.plan.name}.sorted").touch()
        if work.plan.name == "held":
            return Step(10 << 20)
    return step(work)

PassWork.__init__, PassWork.step = create_with_few_keys, step_unless_held
"""
"""Makes a pass sort from 20 keys on, and keeps the stream `held` in the middle of its sort."""
SETTINGS = (*PATIENT, "--compaction-period=100ms", "--compaction-bytes-per-s=1GiB")
COMPACT = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0"}
NEWEST_RECORDS = [
    *((b"%d" % key, b"old") for key in range(2, KEYS, 3)),
    *((b"%d" % key, b"new") for key in range(0, KEYS, 3)),
    *((b"%d" % key, None) for key in range(1, KEYS, 3)),
    (b"last", b""),
]


def padding(key: int) -> dict[str, str]:
    """Return headers that make each append fill a segment."""
    return {"padding": Random(key).randbytes(300).hex()}


async def load(client: AsyncClient, stream: str) -> None:
    """Write all keys, update a third, delete a third, and start compaction."""
    await client.create_stream(stream, {"segment.bytes": "16KiB"})
    writes = [(b"old", range(KEYS)), (b"new", range(0, KEYS, 3)), (None, range(1, KEYS, 3))]
    for value, keys in writes:
        records = [Record(value, key=b"%d" % key, headers=padding(key)) for key in keys]
        await client.produce(stream, records)
    await client.produce(stream, b"", key="last")
    await client.alter_stream(stream, COMPACT)


async def is_compacted(url: str, stream: str) -> bool:
    async with AsyncClient(url, timeout=DEADLINE_S) as local:
        records = await local.read(stream, 0, limit=1000, consistency="local")
    return [(record.key, record.value) for record in records] == NEWEST_RECORDS


async def test_release_applies_a_sorted_pass_and_deletes_its_files_after_a_rollback(
    tmp_path: Path,
) -> None:
    older = command_of(BY_VERSION["0.13.0"])
    patches = tmp_path / "patches"
    patches.mkdir()
    (patches / "sitecustomize.py").write_text(SMALL_SORTS)
    builds = {"n1": ("env", f"PYTHONPATH={patches}"), "n2": older, "n3": older}
    sites = {name: Site("127.0.0.1", tmp_path, build) for name, build in builds.items()}
    nodes = ProcessCluster(tmp_path, 3, SETTINGS, sites)
    runs_folder = tmp_path / "n1/indexes/compaction.runs"
    nodes.start()
    try:
        await nodes.leader()
        async with AsyncClient(nodes.urls, timeout=DEADLINE_S) as client:
            await client.transfer_leadership("n1")
            await load(client, "mixed")
            await client.create_index("mixed", "by-key", "key")
            for url in nodes.urls:
                await until(partial(is_compacted, url, "mixed"))
            assert (patches / "mixed.sorted").exists()

            await load(client, "held")
            await until((patches / "held.sorted").exists)
            backup = await cute(
                "backup", "create", str(tmp_path / "b"), CUTE_SERVER=nodes.url("n1")
            )
            assert backup.code == 0
            assert not [path for path in (tmp_path / "b").rglob("*") if ".runs" in path.name]

            nodes.kill("n1")
            assert any(runs_folder.iterdir())
            await restart_with(nodes, older, "n1")
            await until(lambda: not runs_folder.exists())
            for url in nodes.urls:
                await until(partial(is_compacted, url, "held"))
    finally:
        nodes.stop()
    for name in builds:
        assert "differs from the leader's" not in (tmp_path / f"{name}.log").read_text()
