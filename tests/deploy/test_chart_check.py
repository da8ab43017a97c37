"""The script that the chart runs before an upgrade or a rollback, against a real node."""

from __future__ import annotations

import runpy
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography import x509

from cute_logger.commands.certs.authority import Authority, write_files
from cute_logger.node.secret_files import read_secrets
from cute_logger.testing.cluster import CUTE
from support.certificates import certified, foreign_ca
from support.machines import ROOT
from support.ports import free_ports
from support.waiting import until_blocking

hook = SimpleNamespace(**runpy.run_path(str(ROOT / "deploy/helm/files/check.py")))
THREE_PODS = hook.PODS[:3]


def new_revision(folder: Path) -> Any:
    """Return a revision with five pods and a CA of its own."""
    authority = Authority.new()
    files = authority.files | {"root-token": b"7" * 64}
    for pod in hook.PODS:
        files |= authority.issue_certificate(pod, [f"{pod}.cute-nodes.logs.svc", "localhost"], 1)
    write_files(folder, files)
    return hook.Revision(hook.PODS, "logs", False, folder / "root-token", folder)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return new_revision(tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def addresses(installed: Any) -> Iterator[list[str]]:
    """The addresses of a node that is down, and of the only member, cute-3."""
    down, http, raft = (f"127.0.0.1:{port}" for port in free_ports(3))
    options = f"""node --id cute-3 --data data --http {http} --cluster cute-3={raft}
        --tls-ca ca.pem --tls-cert cute-3.pem --tls-key cute-3-key.pem
        --root-token-file root-token --bootstrap-wait 0s"""
    with subprocess.Popen([*CUTE, *options.split()], cwd=installed.certificates) as node:
        try:
            until_blocking(lambda: (hook.query(installed, http).status or {}).get("leader"))
            yield [down, http]
        finally:
            node.kill()


def test_only_pods_without_a_member_may_go(installed: Any, addresses: list[str]) -> None:
    hook.check(replace(installed, pods=hook.PODS[:4]), addresses, 5)
    with pytest.raises(hook.Mismatch, match="no pod: cute-3"):
        hook.check(replace(installed, pods=THREE_PODS), addresses, 5)


def test_without_a_response_no_pod_may_go(installed: Any, addresses: list[str]) -> None:
    hook.check(installed, addresses[:1], 5)
    with pytest.raises(hook.Mismatch, match="3 of 5 pods"):
        hook.check(replace(installed, pods=THREE_PODS), addresses[:1], 5)


def test_another_ca_is_refused(tmp_path: Path, addresses: list[str]) -> None:
    with pytest.raises(hook.Mismatch, match="does not trust"):
        hook.check(new_revision(tmp_path), addresses, 5)


def test_certificates_must_be_from_the_revisions_ca(tmp_path: Path) -> None:
    revision = new_revision(tmp_path)
    write_files(tmp_path, Authority.new().files)
    with pytest.raises(hook.Mismatch, match="has signed cute-0"):
        hook.check_secrets(revision)


def test_an_intermediate_or_its_root_is_enough(tmp_path: Path) -> None:
    revision = replace(new_revision(tmp_path), pods=["cute-0"])
    other_root = (tmp_path / "ca.pem").read_text()
    foreign_ca(tmp_path / "root")
    foreign_ca(tmp_path, parent=tmp_path / "root")
    certified(tmp_path, "cute-0", host="cute-0.cute-nodes.logs.svc")
    ca, leaf = tmp_path / "ca.pem", tmp_path / "cute-0.pem"
    intermediate = ca.read_text()
    root = (tmp_path / "root/ca.pem").read_text()
    hook.check_secrets(revision)
    ca.write_text(other_root)
    with pytest.raises(hook.Mismatch, match="has signed cute-0"):
        hook.check_secrets(revision)
    ca.write_text(intermediate + root)
    hook.check_secrets(revision)
    ca.write_text(root)
    leaf.write_text(leaf.read_text() + intermediate)
    hook.check_secrets(revision)


def test_a_wrong_key_identifier_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = x509.AuthorityKeyIdentifier(b"another", None, None)
    monkeypatch.setattr(Authority, "_key_identifier", lambda _: wrong)
    with pytest.raises(hook.Mismatch, match="has signed cute-0"):
        hook.check_secrets(new_revision(tmp_path))


def test_root_tokens_are_checked_as_by_a_node(tmp_path: Path) -> None:
    revision = new_revision(tmp_path)
    for text in ("\n", "<no value>", "a\nb\nc", "é", "a" * 1025):
        revision.token_file.write_bytes(text.encode())
        with pytest.raises(ValueError, match="expected one line"):
            read_secrets(str(revision.token_file))
        with pytest.raises(hook.Mismatch, match="is empty or invalid"):
            hook.check_secrets(revision)
    for text in ("a \r\n\r\nb\r\n", " a\n\tb", "a" * 1024):
        revision.token_file.write_bytes(text.encode())
        assert read_secrets(str(revision.token_file)) == text.split()
        hook.check_secrets(revision)


def test_names_of_another_namespace_are_refused(installed: Any, addresses: list[str]) -> None:
    with pytest.raises(hook.Mismatch, match=r"expected cute-0\.cute-nodes\.shop\.svc"):
        hook.check(replace(installed, namespace="shop"), addresses, 5)


def test_secrets_may_be_missing_only_before_the_installation(
    tmp_path: Path, installed: Any, addresses: list[str]
) -> None:
    revision = replace(installed, certificates=tmp_path)
    hook.check(revision, addresses[:1], 0)
    with pytest.raises(hook.Mismatch, match=r"no ca\.pem"):
        hook.check(revision, addresses, 5)


def test_cert_manager_must_sign_with_a_trusted_ca(tmp_path: Path, installed: Any) -> None:
    revision = replace(installed, has_cert_manager=True)
    hook.check_secrets(replace(revision, issuer_file=installed.certificates / "ca.pem"))
    revision = replace(revision, issuer_file=tmp_path / "ca.pem")
    with pytest.raises(hook.Mismatch, match="caSecretName"):
        hook.check_secrets(revision)
    write_files(tmp_path, Authority.new().files)
    with pytest.raises(hook.Mismatch, match="cert-manager"):
        hook.check_secrets(revision)


@pytest.mark.parametrize(("shorter", "longer"), [("7d", "30d"), ("47h", "2d"), ("365d", "forever")])
def test_a_shorter_retention_needs_permission(shorter: str, longer: str) -> None:
    for installed, keep in ((shorter, longer), (longer, longer), ("", shorter)):
        hook.check_retentions([("backup.keep", installed, keep)])
    with pytest.raises(hook.Mismatch, match=f"from {longer} to {shorter}"):
        hook.check_retentions([("backup.keep", longer, shorter)])


def test_refusal_names_all_retentions_that_the_permission_would_shorten() -> None:
    with pytest.raises(hook.Mismatch, match=r"archive\.keep .* to 2d, and backup\.keep .* to 30d"):
        hook.check_retentions([("archive.keep", "7d", "2d"), ("backup.keep", "365d", "30d")])
