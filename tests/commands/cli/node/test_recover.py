from __future__ import annotations

import errno
import json
import re
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from cute_logger.commands.cli.main import run
from cute_logger.replication.config import ReplicaConfig
from cute_logger.replication.engine.recovery.startup import open_folder
from cute_logger.replication.raft.upstream import NOOP
from cute_logger.storage.filesystem import OsFile, OsFileSystem
from cute_logger.storage.folder.data_folder import DataFolder
from cute_logger.storage.inspection.stopped_folder import StoppedFolder
from support.data_folders import contents, copied
from support.owners import as_root, give_away, of_others

pytestmark = pytest.mark.slow

CLUSTER = "n1=127.0.0.1:9101,n2=127.0.0.1:9102,n3=127.0.0.1:9103"


def cute(*words: str) -> int:
    if words[0] == "force":  # the ports that these stored folders name are not this test's
        words = (*words, "--even-if-running")
    try:
        return run(["recover", *words])
    except SystemExit as end:
        return int(end.code or 0)


def looked_at(capsys: pytest.CaptureFixture[str], *paths: Path) -> Any:
    assert cute("inspect", "--json", *map(str, paths)) == 0
    return json.loads(capsys.readouterr().out)


def test_folders_are_shown_side_by_side(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = copied("v1-clean", tmp_path)
    twin = shutil.copytree(folder, tmp_path / "twin")
    before = contents(folder)
    found = looked_at(capsys, folder, twin)
    assert found["ahead"] == [str(folder), str(twin)]
    assert [each["node"] for each in found["folders"]] == ["n1", "n1"]
    assert cute("inspect", str(folder), str(twin)) == 0
    lines = dict(line.split("\t", 1) for line in capsys.readouterr().out.splitlines())
    assert lines["ahead"] == "yes\tyes"
    assert " records, " in lines[next(iter(found["folders"][0]["streams"]))]
    assert contents(folder) == before


@pytest.mark.parametrize("has_noop", [False, True])
def test_folder_without_a_cluster_id_is_not_ahead(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], has_noop: bool
) -> None:
    """Its node has started with an empty disk, and has at most begun a bootstrap."""
    folder, empty = copied("v1-clean", tmp_path), tmp_path / "empty"
    config = ReplicaConfig(id="n2", data=str(empty), raft_address=("127.0.0.1", 9102), peers={})
    with closing(open_folder(config, OsFileSystem())) as opened:
        if has_noop:
            opened.wal.append(1, 1, NOOP)
            flush = opened.wal.begin_flush()
            flush.run()
            opened.wal.end_flush(flush)
    found = looked_at(capsys, empty, folder)
    assert found["folders"][0]["last_index"] == has_noop
    assert found["ahead"] == [str(folder)]
    assert cute("inspect", str(empty), str(folder)) == 0
    assert capsys.readouterr().out.endswith("ahead\tno\tyes\n")
    words = "force", str(empty), "--id", "n2", "--cluster", CLUSTER
    for options, code in ((), 2), (("--confirm", found["folders"][1]["cluster_id"]), 1):
        assert cute(*words, *options) == code
        assert "has no readable cluster id" in capsys.readouterr().err


def test_force_changes_nothing_without_the_cluster_id_confirmation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied("v1-clean", tmp_path)
    words = ("force", str(folder), "--id", "n1", "--cluster", CLUSTER)
    cluster_id = looked_at(capsys, folder)["folders"][0]["cluster_id"]
    before = contents(folder)
    assert cute(*words) == 2
    assert f"--confirm {cluster_id}" in capsys.readouterr().err
    assert cute("force", str(folder), "--id", "n9", "--cluster", CLUSTER) == 2
    assert "--cluster does not include n9" in capsys.readouterr().err
    with DataFolder.open(str(folder), "n1"):
        assert cute(*words, "--confirm", cluster_id) == 1
    assert "is in use: stop the node first" in capsys.readouterr().err
    assert contents(folder) == before
    assert cute(*words, "--confirm", "other") == 1
    assert f"has data of cluster {cluster_id}" in capsys.readouterr().err


def test_force_makes_a_new_cluster_of_a_folder_of_any_version(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied("v1-torn", tmp_path)
    (before,) = looked_at(capsys, folder)["folders"]
    words = ("--id", "n1", "--cluster", CLUSTER, "--confirm", before["cluster_id"])
    assert cute("force", str(folder), *words) == 0
    told = capsys.readouterr().out
    assert "changes acknowledged after that point are lost" in told
    assert "revoke again" in told
    assert "start n1, move the data folders of n2, n3 out of the way" in told
    (after,) = looked_at(capsys, folder)["folders"]
    assert after["cluster_id"] != before["cluster_id"]
    assert after["last_term"] > before["last_term"]
    assert after["streams"].items() >= before["streams"].items()


def test_force_does_not_warn_of_other_members(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    folder = copied("v1-clean", tmp_path)
    for _ in range(2):  # the second time, the log has exactly these members
        (before,) = looked_at(capsys, folder)["folders"]
        words = ("--id", "n1", "--cluster", CLUSTER, "--confirm", before["cluster_id"])
        assert cute("force", str(folder), *words) == 0
        capsys.readouterr()
    assert "configured members differ" not in caplog.text


@as_root
def test_force_as_root_preserves_folder_ownership(tmp_path: Path) -> None:
    folder = give_away(copied("v1-torn", tmp_path))
    (folder / "lock").unlink(missing_ok=True)
    with StoppedFolder.open(str(folder)) as opened:
        assert opened.mark is not None
        words = ("--id", "n1", "--cluster", CLUSTER, "--confirm", str(opened.mark.cluster_id))
    assert cute("force", str(folder), *words) == 0
    assert of_others(folder) == []


def test_non_data_folder_is_refused_and_left_unchanged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ("--id", "n1", "--cluster", CLUSTER, "--confirm", "c")
    assert cute("inspect", str(tmp_path)) == 1
    assert cute("force", str(tmp_path), *words) == 1
    assert "not a data folder" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_newest_record_is_shown_before_the_recovery(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied("v1-torn", tmp_path)
    (found,) = looked_at(capsys, folder)["folders"]
    newest = max(stream["last_timestamp"] or 0 for stream in found["streams"].values())
    assert found["newest_record_at"] == newest
    text = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(newest // 1000))
    assert cute("inspect", str(folder)) == 0
    assert re.search(f"^newest record\t{text}, .+ ago$", capsys.readouterr().out, re.M)
    assert cute("force", str(folder), "--id", "n1", "--cluster", CLUSTER) == 2
    assert text in capsys.readouterr().err


def test_force_changes_nothing_if_the_disk_is_too_full(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = copied("v1-torn", tmp_path)
    cluster_id = looked_at(capsys, folder)["folders"][0]["cluster_id"]
    words = ("force", str(folder), "--id", "n1", "--cluster", CLUSTER, "--confirm", cluster_id)
    before = contents(folder)
    monkeypatch.setattr(OsFileSystem, "free_bytes", lambda *_: 1 << 20)
    assert cute(*words) == 1
    assert re.search("not enough disk space .+ needs .+ 1 MiB is free", capsys.readouterr().err)
    assert contents(folder) == before
    monkeypatch.setattr(OsFileSystem, "free_bytes", lambda *_: 8 << 20)
    assert cute(*words) == 0


def test_force_removes_its_partial_copy_if_the_disk_fills_meanwhile(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = copied("v1-clean", tmp_path)
    cluster_id = looked_at(capsys, folder)["folders"][0]["cluster_id"]
    words = ("force", str(folder), "--id", "n1", "--cluster", CLUSTER, "--confirm", cluster_id)
    write_at = OsFile.write_at

    def fail_in_copy(*arguments: Any) -> None:
        if any(folder.glob("replaced-*/wal/*")):
            raise OSError(errno.ENOSPC, "No space left on device")
        write_at(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(OsFile, "write_at", fail_in_copy)
        assert cute(*words) == 1
    assert not any(folder.glob("replaced-*"))
    assert cute(*words) == 0


def test_force_names_the_old_members_that_it_omits(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = copied("v1-clean", tmp_path)

    def force(cluster: str) -> str:
        (before,) = looked_at(capsys, folder)["folders"]
        words = ("--id", "n1", "--cluster", cluster, "--confirm", before["cluster_id"], "--json")
        assert cute("force", str(folder), *words) == 0
        printed = capsys.readouterr()
        assert json.loads(printed.out)["node"] == "n1"
        return printed.err

    assert "omits" not in force(CLUSTER)
    assert "omits these members of the old cluster: n2, n3." in force("n1=127.0.0.1:9101")
