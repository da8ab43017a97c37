"""Modules that were released inside `node` can still be imported from there."""

from __future__ import annotations

import pkgutil
import subprocess
import sys
from importlib import import_module

import pytest

from cute_logger import commands
from cute_logger.commands import ship
from cute_logger.common.compat import paths

pytestmark = pytest.mark.slow

BENCH = ("case", "histogram", "loads", "results", "runner", "target", "worker")
MOVED = {
    "certs.authority": "certs.authority",
    "local_cluster": "local_cluster",
    "transfer.format_detection": "formats.detection",
    "transfer.kcat": "formats.kcat",
} | {f"bench.{name}": f"bench.{name}" for name in BENCH}


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_released_name_is_the_same_module(old: str, new: str) -> None:
    assert import_module(f"cute_logger.node.cli.{old}") is import_module(f"cute_logger.node.{new}")


@pytest.mark.parametrize("package", ["node", "commands"])
@pytest.mark.parametrize("shim", paths.SHIMS)
def test_shim_exports_the_current_objects(package: str, shim: str) -> None:
    module = import_module(f"cute_logger.{shim.replace('commands', package)}")
    for source, names in paths.SHIMS[shim].items():
        for name in names:
            assert getattr(module, name) is getattr(import_module(f"cute_logger.{source}"), name)
            assert name in module.__all__


@pytest.mark.parametrize("module", ["commands.cli.transfer.kcat", "node.cli.local_cluster"])
def test_module_that_moved_to_another_depth_runs_by_its_old_name(module: str) -> None:
    subprocess.run([sys.executable, "-W", "error", "-P", "-m", f"cute_logger.{module}"], check=True)


SPLIT = {
    "health.doctor_command": "RESPONSE_S VERDICTS build_report survey_cluster",
    "health.findings": "ARCHIVE_BEHIND_MS ARCHIVE_GAP_MS BACKUP_OLD_MS BEHIND_MS CLOCK_OFF_MS"
    " CERTIFICATE_SOON_MS DISK_SOON_MS FILES_MIN FILES_USED_MAX UNSAVED_MS VERIFIED_OLD_MS",
    "health.node_check": "ATTENTION CLOCK_OFF_S CONNECT_S FAILED FSYNC_SLOW_S OK",
    "transfer.rows": "columns_in first_value",
}


@pytest.mark.parametrize("module", SPLIT)
def test_split_module_keeps_its_released_names(module: str) -> None:
    assert {*SPLIT[module].split()} <= vars(import_module(f"cute_logger.node.cli.{module}")).keys()


def test_every_module_of_the_commands_is_the_same_under_node() -> None:
    names = [
        each.name for each in pkgutil.walk_packages(commands.__path__, "cute_logger.commands.")
    ]
    never_in_node = ("cute_logger.commands.admin", "cute_logger.commands.platforms")
    names = [name for name in names if not name.startswith(never_in_node)]
    names.remove("cute_logger.commands.backup.s3_session")  # it needs the extra s3
    assert len(names) > 100
    for name in names:
        assert import_module(name.replace(".commands.", ".node.", 1)) is import_module(name)


def test_old_name_is_not_an_empty_module_during_the_import(tmp_path, monkeypatch) -> None:
    """Another thread's import would get that module."""
    old, new = "cute_logger.node.ship.slow", "cute_logger.commands.ship.slow"
    (tmp_path / "slow.py").write_text(f"import sys\nseen = sys.modules.get({old!r})\n")
    monkeypatch.setattr(ship, "__path__", [str(tmp_path)])
    try:
        assert import_module(old).seen is None
    finally:
        del sys.modules[old], sys.modules[new], ship.slow


def test_unknown_module_is_not_found_under_its_old_name() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"cute_logger\.node\.cli\.missing"):
        import_module("cute_logger.node.cli.missing")


@pytest.mark.parametrize(
    "start",
    [
        ("-m", "cute_logger.node.cli.main"),
        ("-m", "cute_logger.commands.cli.main"),
        ("-c", "from cute_logger.node.cli import command; command()"),
        ("-c", "from cute_logger.node import cli; cli.command()"),
        ("-c", "import cute_logger.node.cli.main; cute_logger.node.cli.main.main()"),
    ],
)
def test_command_starts_in_every_released_way(start: tuple[str, str]) -> None:
    command = [sys.executable, "-W", "error", "-P", *start, "stream", "--help"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout.split()[:3], done.stderr) == (["Usage:", "cute", "stream"], "")


@pytest.mark.parametrize("name", ["binary_connection", "context", "slot"])
def test_server_module_is_the_same_under_admission(name: str) -> None:
    old = import_module(f"cute_logger.node.requests.admission.{name}")
    assert old is import_module(f"cute_logger.node.requests.{name}")


def test_running_an_old_path_does_not_warn_if_the_new_one_is_imported() -> None:
    program = (
        "import runpy, cute_logger.commands.cli.main\n"
        "runpy.run_module('cute_logger.node.cli.main', run_name='__main__', alter_sys=True)"
    )
    command = [sys.executable, "-P", "-W", "error", "-c", program, "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "version" in done.stdout
