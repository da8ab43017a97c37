"""Compose's procedures compare the clone with the installation.

The commands of the service `secrets` really run, with folders as its volumes.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from campaigns.deployment.terminal import blocks_of
from cute_logger.commands.certs.authority import Authority, write_files
from support.machines import ROOT

DOCKER = r"""#!/bin/bash
echo "$*" >> "$FOLDER/calls"
in_secrets() { cd "$FOLDER/ca" && sh -ec "${1//\/secrets/../installed}"; }
case "$*" in
"compose config --services") printf '%s\n' secrets n1 n2 n3 prometheus ;;
"compose config") echo name: cute ;;
"volume ls --quiet") printf '%s\n' cute_ca cute_n{1..5} other_n6 ;;
"compose ps --quiet "*) [[ $RUNNING != *$4* ]] || echo container ;;
*"cluster status --json") cat "$FOLDER/status" ;;
"compose run "*" secrets") in_secrets "$DEFAULT_COMMAND" ;;
"compose run "*" secrets "*) in_secrets "${!#}" ;;
esac
"""
NODES = ("n1", "n2", "n3", "n4", "n5")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A new clone's script, beside the volumes of five nodes that do not respond."""
    shutil.copy(ROOT / "deploy/docker/manage.sh", tmp_path)
    for name, text in (("docker", DOCKER), ("sleep", "#!/bin/sh\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    authority = Authority.new()
    installed = {"ca.pem": authority.files["ca.pem"], "root-token": b"7" * 64}
    for node in NODES:
        installed |= authority.issue_certificate(node, [node], days=1)
    for name, files in (("ca", authority.files), ("installed", installed)):
        (tmp_path / name).mkdir()
        write_files(tmp_path / name, files)
    return tmp_path


def run(folder: Path, script: str) -> subprocess.CompletedProcess[str]:
    services = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())["services"]
    environment = os.environ | {
        "PATH": f"{folder}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        "FOLDER": str(folder),
        "DEFAULT_COMMAND": services["secrets"]["command"][0],
    }
    return subprocess.run(
        ["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True
    )


def certificates(folder: Path) -> dict[str, bytes]:
    return {path.stem: path.read_bytes() for path in (folder / "installed").glob("*.pem")}


def report_members(folder: Path, *hosts: str) -> None:
    nodes = [{"id": f"n{number}", "raft": f"{host}:9101"} for number, host in enumerate(hosts, 1)]
    (folder / "status").write_text(json.dumps({"nodes": nodes}))


def test_an_update_refuses_fewer_services_than_members(folder: Path) -> None:
    report_members(folder, *NODES)
    result = run(folder, "./manage.sh update")
    assert result.returncode == 1
    assert "no service: n4 n5" in result.stderr
    assert "compose up" not in (folder / "calls").read_text()


@pytest.mark.parametrize("hosts", [(), ("n1", "n2"), ("n1", "n2", "n3", "n4.example.org")])
def test_an_update_proceeds_without_a_proven_mismatch(folder: Path, hosts: tuple[str, ...]) -> None:
    if hosts:
        report_members(folder, *hosts)
    result = run(folder, "./manage.sh update")
    assert (result.returncode, result.stderr) == (0, "")
    assert "--wait n3" in (folder / "calls").read_text()


def test_an_update_reloads_prometheus_and_reports_a_lost_profile(folder: Path) -> None:
    result = run(folder, "RUNNING=prometheus,archive ./manage.sh update")
    assert "prometheus kill -HUP 1" in (folder / "calls").read_text()
    assert "archive was not updated" in result.stderr
    assert "history" not in result.stderr


def test_a_restore_names_the_volumes_that_it_would_leave(folder: Path) -> None:
    assert ": n4 n5." in run(folder, "echo no | ./manage.sh restore /backups").stderr


def test_a_renewal_includes_nodes_that_the_clone_lacks(folder: Path) -> None:
    before = certificates(folder)
    assert run(folder, "./manage.sh certs").returncode == 0
    after = certificates(folder)
    assert [name for name in before if before[name] == after[name]] == ["ca"]


@pytest.mark.parametrize("mishap", ["true", "rm ca/*", "rm ca/* installed/root-token"])
def test_a_renewal_refuses_a_foreign_or_lost_ca(folder: Path, mishap: str) -> None:
    before = certificates(folder)
    write_files(folder / "ca", Authority.new().files)
    result = run(folder, f"{mishap}; ./manage.sh certs")
    assert result.returncode == 1
    assert "nothing was renewed" in result.stderr
    assert certificates(folder) == before


def test_the_manual_changes_the_ca(folder: Path) -> None:
    before = certificates(folder)
    result = run(folder, "".join(blocks_of(ROOT / "deploy/compose.md", "Change the CA")))
    assert result.returncode == 0, result.stderr
    after = certificates(folder)
    assert after["ca"] != before["ca"]
    (ca,) = x509.load_pem_x509_certificates(after["ca"])
    for node in NODES:
        x509.load_pem_x509_certificate(after[node]).verify_directly_issued_by(ca)


def test_prometheus_has_a_bounded_volume_that_it_can_write() -> None:
    compose = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())
    prometheus, secrets = compose["services"]["prometheus"], compose["services"]["secrets"]
    options = dict(option.split("=") for option in prometheus["command"])
    assert f"metrics:{options['--storage.tsdb.path']}" in prometheus["volumes"]
    assert "metrics" in compose["volumes"]
    assert "--storage.tsdb.retention.size" in options
    assert int(options["--storage.tsdb.retention.time"].removesuffix("d")) > 8

    first_mount = dict(volume.split(":") for volume in secrets["volumes"])["metrics"]
    image = (ROOT / "deploy/docker/Dockerfile").read_text().splitlines()
    assert first_mount in next(line for line in image if "--owner=10001" in line).split()
