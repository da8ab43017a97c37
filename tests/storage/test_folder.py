from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from cute_logger.storage.errors import Damaged, FolderLocked, StorageError, WrongFormat
from cute_logger.storage.folder.data_folder import DataFolder, set_aside
from cute_logger.storage.folder.node_mark import NodeMark, decode_mark, encode_mark

from .memory_files import MemoryFiles, PowerLost, keep_all, keep_nothing

pytestmark = pytest.mark.quick_core

HOLD = """
import sys
from cute_logger.storage.folder.data_folder import DataFolder
folder = DataFolder.open(sys.argv[1], "a")
print("open", flush=True)
sys.stdin.read()
"""


def test_a_new_folder_is_made_and_marked(tmp_path: Path) -> None:
    path = tmp_path / "deep" / "data"
    with DataFolder.open(str(path), "node-1") as folder:
        assert folder.path == str(path)
        assert folder.wal_folder == f"{path}/wal"
        assert folder.streams_folder == f"{path}/streams"
        assert folder.stream_folder(42) == f"{path}/streams/0000000042"
        disk_id = folder.disk_id
        folder.keep_cluster_id("c1")
    assert (path / "format").read_text() == "cute-logger 1\n"
    mark = decode_mark((path / "node").read_bytes())
    assert mark == NodeMark(id="node-1", disk_id=disk_id, cluster_id="c1")
    with DataFolder.open(str(path), "node-1") as folder:
        assert (folder.disk_id, folder.cluster_id) == (disk_id, "c1")
    with DataFolder.open(str(tmp_path / "other"), "node-1") as folder:
        assert folder.disk_id != disk_id
        assert folder.cluster_id is None
    assert sorted(p.name for p in path.iterdir()) == ["format", "lock", "node", "streams", "wal"]


def test_folder_reopens_for_the_same_node(tmp_path: Path) -> None:
    for _ in range(2):
        DataFolder.open(str(tmp_path), "node-1").close()


def test_root_of_a_fresh_disk_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    DataFolder.open(str(tmp_path), "node-1").close()


def test_a_second_open_in_this_process_is_refused(tmp_path: Path) -> None:
    with DataFolder.open(str(tmp_path), "a"), pytest.raises(FolderLocked):
        DataFolder.open(str(tmp_path), "a")
    DataFolder.open(str(tmp_path), "a").close()


def test_a_second_open_in_another_process_is_refused(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdin is not None
        assert holder.stdout.readline() == b"open\n"
        with pytest.raises(FolderLocked):
            DataFolder.open(str(tmp_path), "a")
        holder.stdin.close()
        assert holder.wait(60) == 0
    DataFolder.open(str(tmp_path), "a").close()


def test_the_lock_ends_with_a_killed_process(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"open\n"
        holder.kill()
        holder.wait(60)
    DataFolder.open(str(tmp_path), "a").close()


class TestRefused:
    def refused(self, path: Path, node_id: str = "a") -> str:
        """Return why the folder is refused, and check that its lock is released."""
        for _ in range(2):
            with pytest.raises(WrongFormat) as caught:
                DataFolder.open(str(path), node_id)
        return str(caught.value)

    def test_folder_of_another_node_is_refused(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        assert 'belongs to node "a", not to "b"' in self.refused(tmp_path, "b")

    def test_folder_of_another_format_is_refused(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        mark = NodeMark(id="a", disk_id="1", format=2)
        (tmp_path / "node").write_bytes(encode_mark(mark))
        assert "expected data format 1, got 2" in self.refused(tmp_path)

    def test_format_with_different_node_markers_is_refused(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        (tmp_path / "format").write_text("cute-logger 2\n")
        (tmp_path / "node").write_text("node a\n")
        text = self.refused(tmp_path)
        assert 'expected data format "cute-logger 1", got "cute-logger 2"' in text

    def test_folder_with_foreign_files_is_refused(self, tmp_path: Path) -> None:
        (tmp_path / "thesis.doc").write_text("years of work")
        assert 'contains "thesis.doc"' in self.refused(tmp_path)
        assert not (tmp_path / "node").exists()

    def test_parent_of_a_data_folder_is_refused_with_a_hint(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path / "n1"), "a").close()
        assert f"did you mean {tmp_path}/n1?" in self.refused(tmp_path)

    def test_data_without_a_format_file_is_refused(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        (tmp_path / "format").unlink()
        assert "but no format file" in self.refused(tmp_path)


class TestDamagedMarks:
    @pytest.mark.parametrize("node", [None, "", "[]", '{"id": 3}', "[" * 3000, "\udcff"])
    def test_folder_without_a_readable_node_identity(
        self, tmp_path: Path, node: str | None
    ) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        (tmp_path / "node").unlink()
        if node is not None:
            (tmp_path / "node").write_text(node, errors="surrogateescape")
        for _ in range(2):
            with pytest.raises(Damaged, match="cannot read the node's identity"):
                DataFolder.open(str(tmp_path), "a")

    @pytest.mark.parametrize("text", ["cute-logg%r 1\n", "cute-lodger 1\n", "", "cute-logger \n"])
    def test_a_folder_of_which_both_marks_are_damaged(self, tmp_path: Path, text: str) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        (tmp_path / "node").write_text("?")
        (tmp_path / "format").write_text(text)
        with pytest.raises(Damaged, match="invalid format file"):
            DataFolder.open(str(tmp_path), "a")
        set_aside(str(tmp_path), "a")
        DataFolder.open(str(tmp_path), "a").close()
        assert (tmp_path / "format").read_text() == "cute-logger 1\n"

    def test_foreign_markers_are_not_damage(self, tmp_path: Path) -> None:
        (tmp_path / "node").write_text("?")
        (tmp_path / "format").write_text("of something else")
        with pytest.raises(WrongFormat, match="of something else"):
            DataFolder.open(str(tmp_path), "a")

    def test_every_flipped_bit_of_the_mark_is_noticed(self) -> None:
        good = encode_mark(NodeMark(id="a", disk_id="0123456789abcdef", cluster_id="c"))
        for number in range(8 * len(good)):
            bad = bytearray(good)
            bad[number // 8] ^= 1 << number % 8
            with pytest.raises(ValueError, match="checksum"):
                decode_mark(bytes(bad))

    def test_damaged_format_file_is_rewritten(self, tmp_path: Path) -> None:
        DataFolder.open(str(tmp_path), "a").close()
        (tmp_path / "format").write_text("cute-logger 9\n")
        DataFolder.open(str(tmp_path), "a").close()
        assert (tmp_path / "format").read_text() == "cute-logger 1\n"


def grown(path: Path, text: str) -> str:
    """Create a folder with some data, and return its disk id."""
    with DataFolder.open(str(path), "a") as folder:
        (path / "checkpoint").write_text(text)
        (path / "wal" / "1.wal").write_text(text)
        (path / "streams" / "1").mkdir()
        (path / "streams" / "1" / "s.log").write_text(text)
        folder.keep_cluster_id("c")
        return folder.disk_id


def names(path: Path) -> list[str]:
    return sorted(each.name for each in path.iterdir())


@pytest.mark.parametrize("change", [DataFolder.keep_cluster_id, DataFolder.overrule])
def test_disk_id_is_not_written_to_a_replacement_of_the_folder(tmp_path: Path, change) -> None:
    path = tmp_path / "data"
    with DataFolder.open(str(path), "a") as folder:
        path.rename(tmp_path / "original")
        path.mkdir()
        with pytest.raises(StorageError, match="unmounted or moved"):
            change(folder, "c" * 32)
    assert names(path) == []


class TestSetAside:
    def test_damaged_data_is_moved_aside_and_the_folder_gets_a_new_identity(
        self, tmp_path: Path
    ) -> None:
        before = grown(tmp_path, "old")
        set_aside(str(tmp_path), "a")
        with DataFolder.open(str(tmp_path), "a") as folder:
            assert folder.is_repairing
            assert folder.disk_id != before
            assert folder.cluster_id == "c"
        assert not (tmp_path / "checkpoint").exists()
        assert names(tmp_path / "wal") == names(tmp_path / "streams") == []
        assert (tmp_path / "checkpoint.damaged").read_text() == "old"
        assert (tmp_path / "wal.damaged" / "1.wal").read_text() == "old"
        assert (tmp_path / "streams.damaged" / "1" / "s.log").read_text() == "old"

    def test_set_aside_data_is_removed_after_repair(self, tmp_path: Path) -> None:
        grown(tmp_path, "old")
        set_aside(str(tmp_path), "a")
        with DataFolder.open(str(tmp_path), "a") as folder:
            folder.end_repair()
        with DataFolder.open(str(tmp_path), "a") as folder:
            assert not folder.is_repairing
        assert names(tmp_path) == ["format", "lock", "node", "streams", "wal"]

    def test_partial_fetch_does_not_replace_set_aside_data(self, tmp_path: Path) -> None:
        grown(tmp_path, "old")
        set_aside(str(tmp_path), "a")
        once = grown(tmp_path, "half")
        set_aside(str(tmp_path), "a")
        with DataFolder.open(str(tmp_path), "a") as folder:
            assert folder.is_repairing
            assert folder.disk_id != once
        assert (tmp_path / "checkpoint.damaged").read_text() == "old"
        assert not (tmp_path / "checkpoint").exists()
        assert names(tmp_path / "wal") == names(tmp_path / "streams") == []

    def test_a_folder_without_a_readable_mark(self, tmp_path: Path) -> None:
        before = grown(tmp_path, "old")
        (tmp_path / "node").write_bytes(b"")
        set_aside(str(tmp_path), "a")
        with DataFolder.open(str(tmp_path), "a") as folder:
            assert folder.is_repairing
            assert folder.disk_id != before
            assert folder.cluster_id is None

    def test_another_nodes_folder_is_left_alone(self, tmp_path: Path) -> None:
        grown(tmp_path, "old")
        with pytest.raises(WrongFormat):
            set_aside(str(tmp_path), "b")
        assert (tmp_path / "checkpoint").read_text() == "old"


@pytest.mark.parametrize("choose", [keep_nothing, keep_all])
def test_crash_during_creation_leaves_the_folder_usable(choose: object) -> None:
    assert callable(choose)
    for steps in range(20):
        disk = MemoryFiles()
        disk.steps_max = steps
        try:
            DataFolder.open("data", "a", disk)
        except PowerLost:
            pass
        else:
            assert steps > 8
        after = disk.crash(choose)
        DataFolder.open("data", "a", after).close()
        after = after.crash(keep_nothing)
        with pytest.raises(WrongFormat):
            DataFolder.open("data", "b", after)
