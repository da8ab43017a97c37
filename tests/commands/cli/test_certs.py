"""`cute certs init` makes working certificates, and replaces them only on request."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from cute_logger.commands.certs.authority import write_files
from cute_logger.common.tls.certificates import Certificates
from support.certificates import certified, files_of, settings_of
from support.command import cute, cute_here
from support.owners import OWNER, as_root, give_away, of_others
from support.ports import free_ports

NODES = ("--node", "n1=10.0.0.1,log1.example.org", "--node", "n2=localhost")


def contents(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.real
async def test_each_node_gets_a_certificate_and_a_key_of_one_ca(tmp_path) -> None:
    folder = tmp_path / "certs"
    done = await cute("certs", "init", str(folder), *NODES)
    assert done.code == 0, done.stderr
    names = {"ca.pem", "ca-key.pem", "n1.pem", "n1-key.pem", "n2.pem", "n2-key.pem"}
    assert contents(folder).keys() == names
    for host in ("10.0.0.1", "log1.example.org"):
        Certificates(files_of(folder, "n1"), "n1", host)
    Certificates(files_of(folder, "n2"), "n2", "127.0.0.1")
    for key in folder.glob("*-key.pem"):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600


@pytest.mark.real
async def test_second_run_keeps_existing_files_unless_renewing(tmp_path) -> None:
    await cute_here("certs", "init", str(tmp_path), *NODES)
    before = contents(tmp_path)
    added = await cute_here("certs", "init", str(tmp_path), *NODES, "--node", "n3=10.0.0.3")
    assert added.code == 0
    assert "n1.pem already exists" in added.stderr
    Certificates(files_of(tmp_path, "n3"), "n3", "10.0.0.3")
    after = contents(tmp_path)
    assert before.items() <= after.items()
    await cute_here("certs", "init", str(tmp_path), "--node", "n1=10.0.0.9", "--renew")
    Certificates(files_of(tmp_path, "n1"), "n1", "10.0.0.9")
    changed = {name for name, content in contents(tmp_path).items() if content != after[name]}
    assert changed == {"n1.pem", "n1-key.pem"}


@pytest.mark.real
@as_root
async def test_renewed_certificate_keeps_its_read_permissions(tmp_path) -> None:
    folder = give_away(tmp_path)
    await cute_here("certs", "init", str(folder), *NODES)
    assert of_others(folder) == ["ca-key.pem"]
    key = folder / "n1-key.pem"
    key.chmod(0o640)
    os.chown(key, 0, OWNER[1])
    await cute_here("certs", "init", str(folder), "--node", "n1=10.0.0.9", "--renew")
    assert of_others(folder) == ["ca-key.pem", "n1-key.pem"]
    assert (key.stat().st_gid, stat.S_IMODE(key.stat().st_mode)) == (OWNER[1], 0o640)


@as_root
def test_renewed_key_is_unreadable_by_other_groups(tmp_path, monkeypatch) -> None:
    """The user who renews the key lacks the permission to give it the old key's group."""
    key = tmp_path / "n1-key.pem"
    key.write_text("old")
    key.chmod(0o640)
    os.chown(key, *OWNER)

    def chown(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "chown", chown)
    write_files(tmp_path, {key.name: b"new"})
    assert (key.read_text(), stat.S_IMODE(key.stat().st_mode)) == ("new", 0o600)


@pytest.mark.real
async def test_wrong_names_and_a_lost_key_are_refused(tmp_path) -> None:
    for wrong in ("n1", "n1=", "=h", "n1=*.example.org", "ca=h", "ca-key=h", "n/1=h"):
        done = await cute_here("certs", "init", str(tmp_path), "--node", wrong)
        assert (done.code, contents(tmp_path)) == (2, {}), wrong
    await cute_here("certs", "init", str(tmp_path), *NODES)
    (tmp_path / "ca-key.pem").unlink()
    done = await cute_here("certs", "init", str(tmp_path), "--node", "n3=10.0.0.3")
    assert done.code == 1
    assert "ca-key.pem" in done.stderr


@pytest.mark.real
@pytest.mark.slow
async def test_node_check_validates_certificates(tmp_path) -> None:
    certified(tmp_path / "certs", "n1", "n2", days=20, is_old=True)
    http, raft = free_ports(2)
    own = {"id": "n1", "data": tmp_path / "n1", "cluster": f"n1=127.0.0.1:{raft}"}
    own["http"] = f"127.0.0.1:{http}"

    async def check(node: str) -> str:
        settings = own | settings_of(tmp_path / "certs", node)
        flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
        return (await cute("node", "--check", *flags)).stdout.decode()

    assert "attention: tls_cert: ends in 19 days" in await check("n1")
    assert f"cannot start: tls_cert: {tmp_path}/certs/n2.pem is for n2" in await check("n2")
