"""The shipped systemd units, on a machine that boots systemd."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from support.extent import extent
from support.machines import ROOT, Machine
from support.waiting import until

UNITS = sorted((ROOT / "deploy/systemd").iterdir())
SETTINGS = """
id = "n1"
data = "/var/lib/cute"
cluster = { n1 = "127.0.0.1:9101" }
"""
START_S = 120
"""Startup timeout; a busy machine boots slowly."""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory, product: Path) -> Iterator[Machine]:
    made = Machine(tmp_path_factory.mktemp("machine"), product)
    try:
        made.build()
        for unit in UNITS:
            shutil.copy(unit, made.root / "etc/systemd/system")
        (made.root / "etc/cute").mkdir()
        (made.root / "etc/cute/node.toml").write_text(SETTINGS)
        made.boot("basic.target")
        yield made
    finally:
        made.remove()


def service(machine: Machine) -> dict[str, str]:
    """Return systemd's properties of the service; empty until the machine has booted."""
    names = "ActiveState,StatusText,Result,ExecMainStatus,MainPID,NRestarts"
    lines = machine.run("systemctl", "show", "cute", "--property", names).splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)


async def test_service_starts_restarts_and_stops(machine: Machine) -> None:
    def leads() -> bool:
        return service(machine).get("StatusText") == "leader"

    await until(lambda: "ActiveState" in service(machine), "the machine boots", START_S)
    machine.run("useradd", "--system", "--no-create-home", "cute")
    machine.run("systemctl", "start", "cute")
    await until(leads, "the node leads", START_S)
    before = service(machine)
    assert before["ActiveState"] == "active"
    assert machine.run("ps", "-o", "user=", "-p", before["MainPID"]) == "cute"

    machine.run("kill", "-9", before["MainPID"])
    await until(lambda: service(machine)["NRestarts"] == "1" and leads(), "it is back", START_S)

    check_backups(machine)
    check_history(machine)
    await check_ship(machine)
    await check_reloads(machine)

    machine.run("systemctl", "stop", "cute")
    stopped = service(machine)
    assert (stopped["ActiveState"], stopped["ExecMainStatus"]) == ("inactive", "0")


async def check_reloads(machine: Machine) -> None:
    settings = machine.root / "etc/cute/node.toml"
    settings.write_text(SETTINGS + "log_level = 'loud'\n")
    assert "Job for cute.service failed" in machine.run("systemctl", "reload", "cute")
    journal = machine.run("journalctl", "--unit", "cute", "--output", "cat")
    assert "expected one of debug, info, warning, error; got 'loud'" in journal
    settings.write_text(SETTINGS + "http = '127.0.0.1:8102'\n")
    assert machine.run("systemctl", "reload", "cute") == ""
    told = "leader; a restart is needed for http"
    await until(lambda: service(machine)["StatusText"] == told, "the node to say what waits")
    assert service(machine)["NRestarts"] == "1"
    settings.write_text(SETTINGS)


def check_backups(machine: Machine) -> None:
    """Check that the timer's service backs up as its own user, to the configured location."""
    names = [unit.name for unit in UNITS]
    assert machine.run("systemd-analyze", "verify", *names) == ""
    (machine.root / "etc/cute/backup.env").write_text("CUTE_BACKUP_URL=/mnt/backups\n")
    machine.run("install", "--directory", "--owner", "cute", "/mnt/backups")
    told = machine.run("systemctl", "start", "cute-backup")
    assert not told, machine.run("journalctl", "--unit", "cute-backup", "--output", "cat")
    assert len(machine.run("/opt/cute/bin/cute", "backup", "ls", "/mnt/backups").splitlines()) == 1
    assert not machine.run("systemctl", "start", "cute-verify")
    assert "last proven restorable" in machine.run("/opt/cute/bin/cute", "doctor")
    machine.run("systemctl", "enable", "--now", "cute-backup.timer", "cute-verify.timer")
    timers = machine.run("systemctl", "list-timers")
    assert "cute-backup.service" in timers
    assert "cute-verify.service" in timers
    machine.run("systemctl", "enable", "--now", "cute-archive")
    machine.run(
        "timeout", "60", "sh", "-c", "until ls /mnt/backups/archive/*/*; do sleep 0.2; done"
    )
    machine.run("systemctl", "stop", "cute-archive")
    assert "success" in machine.run("systemctl", "show", "--property", "Result", "cute-archive")


def check_history(machine: Machine) -> None:
    machine.run("sh", "-c", "cd /opt/cute/bin; ./cute create logs; seq 3 | ./cute produce logs")
    (machine.root / "etc/cute/history.env").write_text("CUTE_HISTORY_OPTIONS=--trim-older-than 1ms")
    told = machine.run("systemctl", "start", "cute-history")
    journal = machine.run("journalctl", "--unit", "cute-history", "--output", "cat")
    assert not told, journal
    assert machine.run("/opt/cute/bin/cute", "history", "ls", "/var/lib/cute-history")[:4] == "logs"
    assert not machine.run("/opt/cute/bin/cute", "read", "logs").endswith("3")
    machine.run("systemctl", "enable", "--now", "cute-history.timer")
    assert "cute-history.service" in machine.run("systemctl", "list-timers")


async def check_ship(machine: Machine) -> None:
    settings = "CUTE_SHIP_STREAM=shipped\nCUTE_SHIP_FILES=/var/log/absent /var/log/shop*.log\n"
    (machine.root / "etc/cute/ship.env").write_text(settings)
    machine.run("sh", "-c", "echo ERROR pears | install -m 640 -g adm /dev/stdin /var/log/shop.log")
    assert not machine.run("systemctl", "start", "cute-ship")
    read = ("/opt/cute/bin/cute", "read", "shipped")
    await until(lambda: "pears" in machine.run(*read), "the line is shipped", START_S)
    machine.run("systemctl", "stop", "cute-ship")
    assert "success" in machine.run("systemctl", "show", "--property", "Result", "cute-ship")


async def test_service_starts_on_data_recovered_or_restored_by_root(machine: Machine) -> None:
    def cute(*words: str) -> str:
        return machine.run("/opt/cute/bin/cute", *words)

    node = ("--id", "n1", "--cluster", "n1=127.0.0.1:9101")
    force = ("recover", "force", "/var/lib/cute", *node)
    for restores in (False, True):
        if restores:
            machine.run("sh", "-c", "rm -r /var/lib/cute/*")
            done = cute("backup", "restore", "/mnt/backups", "--data", "/var/lib/cute", *node)
        else:
            done = cute(*force, "--confirm", cute(*force).split("--confirm ")[-1])
        assert "n1 is the new cluster" in done
        machine.run("systemctl", "start", "cute")
        await until(lambda: service(machine).get("StatusText") == "leader", "it leads", START_S)
        machine.run("systemctl", "stop", "cute")


async def test_service_returns_after_every_kill(machine: Machine) -> None:
    def leads_after(restarts: int) -> bool:
        now = service(machine)
        return (now["NRestarts"], now["StatusText"]) == (str(restarts), "leader")

    assert not machine.run("systemctl", "start", "cute")
    for kills in range(1, extent(5, 10) + 1):
        machine.run("systemctl", "kill", "--signal=KILL", "cute")
        await until(partial(leads_after, kills), "the node to return", START_S)
    machine.run("systemctl", "stop", "cute")


@pytest.mark.parametrize(
    ("mount_point", "data"), [("/var/lib/cute", "/var/lib/cute"), ("/mnt/data", "/mnt/data/cute")]
)
async def test_service_starts_only_with_its_data_disk(
    machine: Machine, mount_point: str, data: str
) -> None:
    blocks = re.findall(r"```ini\n(.*?)```", (ROOT / "deploy/README.md").read_text(), re.DOTALL)
    drop_in = machine.root / "etc/systemd/system/cute.service.d/disk.conf"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text(next(block for block in blocks if data in block))
    (machine.root / "etc/cute/node.toml").write_text(SETTINGS.replace("/var/lib/cute", data))
    machine.run("systemctl", "daemon-reload")
    machine.run("mkdir", "--parents", mount_point)
    assert "Assertion failed" in machine.run("systemctl", "start", "cute")

    assert not machine.run("mount", "-t", "tmpfs", "disk", mount_point)
    assert not machine.run("systemctl", "start", "cute")
    await until(lambda: service(machine)["StatusText"] == "leader", "the node to lead", START_S)
    assert "wal" in machine.run("ls", data)

    machine.run("systemctl", "stop", "cute")
    machine.run("umount", mount_point)
    drop_in.unlink()
    machine.run("systemctl", "daemon-reload")


async def test_service_is_not_restarted_on_invalid_settings(machine: Machine) -> None:
    (machine.root / "etc/cute/node.toml").write_text(SETTINGS + "\ncolour = 'red'\n")
    machine.run("systemctl", "start", "cute")
    failed = service(machine)
    assert (failed["ActiveState"], failed["ExecMainStatus"]) == ("failed", "2")
    assert "setting 'colour'" in machine.run("journalctl", "--unit", "cute", "--output", "cat")
