"""Files that other programs leave in a data folder."""

from __future__ import annotations

from pathlib import Path

from support.command import cute_here


def litter(data: Path) -> None:
    for folder in [data, *filter(Path.is_dir, data.rglob("*"))]:
        (folder / ".DS_Store").write_bytes(b"Bud1")
        (folder / "lost+found").mkdir()


async def test_node_starts_and_verifies_with_stray_files_in_every_folder(node):
    await node.create("s")
    await node.append("s", "a")
    await node.call(
        "PUT", "/v1/streams/s/indexes/k", status=201, json={"kind": "btree", "on": "key"}
    )
    await node.until(lambda: node.replica.indexes.info("s", "k").coverage == 1)
    await node.replica.stop()
    node.context.replica = None
    data = Path(node.config.data)
    litter(data)
    verified = await cute_here("log", "verify", str(data))
    assert verified.code == 0, verified.stderr
    await node.recover()
    await node.lead()
    assert [record["value"] for record in (await node.read("s"))["records"]] == ["a"]
    assert (data / "streams" / "lost+found").exists()
