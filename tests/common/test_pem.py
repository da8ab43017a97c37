"""PEM files whose line breaks were changed or lost."""

from __future__ import annotations

import codecs
import json
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from cute_logger.client.transport.links.trust import current_tls_context, load_ca_context
from cute_logger.commands.certs.authority import load_or_create
from cute_logger.common.tls.certificates import BadCertificate, Certificates
from support.certificates import HOST, certified, files_of

FORMS: dict[str, Callable[[bytes], bytes]] = {
    "spaces": lambda text: text.replace(b"\n", b" "),
    "escaped": lambda text: text.replace(b"\n", b"\\n"),
    "escaped twice": lambda text: text.replace(b"\n", b"\\\\n"),
    "escaped CRLF": lambda text: text.replace(b"\n", b"\\r\\n"),
    "none": lambda text: text.replace(b"\n", b""),
    "no white space": lambda text: b"".join(text.split()),
    "CR": lambda text: text.replace(b"\n", b"\r"),
    "CRLF": lambda text: text.replace(b"\n", b"\r\n"),
    "indented": lambda text: b"  " + text.replace(b"\n", b"\n  "),
    "JSON": lambda text: json.dumps(text.decode()).replace("/", "\\/").encode(),
    "BOM and spaces": lambda text: codecs.BOM_UTF8 + text.replace(b"\n", b" "),
    "UTF-16": lambda text: text.decode().encode("utf-16"),
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("has_memfd", [True, False])
def test_node_client_and_certs_command_read_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: Callable[[bytes], bytes], has_memfd: bool
) -> None:
    authority = certified(tmp_path / "own", "n1")
    certified(tmp_path / "other")
    files, ca = files_of(tmp_path / "own", "n1"), tmp_path / "own" / "ca.pem"
    ca.write_bytes(ca.read_bytes() + (tmp_path / "other" / "ca.pem").read_bytes())
    for file in (tmp_path / "own").iterdir():
        file.write_bytes(form(file.read_bytes()))
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    copies, temporary = [], tempfile.NamedTemporaryFile
    monkeypatch.setattr(
        tempfile,
        "NamedTemporaryFile",
        lambda: copies.append(copy := temporary(dir=tmp_path, delete=False)) or copy,
    )
    assert not Certificates(files, "n1", HOST).current.fault
    assert len(load_ca_context(ca).get_ca_certs()) == 2
    assert load_or_create(tmp_path / "own")[0].certificate == authority.certificate
    assert not any(b"PRIVATE" in Path(copy.name).read_bytes() for copy in copies)


def test_running_client_trusts_an_added_ca_unless_it_is_commented_out(tmp_path: Path) -> None:
    for name in "abc":
        certified(tmp_path / name)
    a, b, c = ((tmp_path / name / "ca.pem").read_bytes() for name in "abc")
    (ca := tmp_path / "ca.pem").write_bytes(a)
    trust = load_ca_context(ca)
    ca.write_bytes(a + b"# " + b + FORMS["spaces"](c))
    os.utime(ca, ns=(1, 1))
    assert len(current_tls_context(trust).get_ca_certs()) == 2


@pytest.mark.parametrize("layout", ["PKCS8", "TraditionalOpenSSL"])
def test_passphrase_is_named_although_the_line_breaks_are_lost(tmp_path: Path, layout: str) -> None:
    certified(tmp_path, "n1")
    files = files_of(tmp_path, "n1")
    key = serialization.load_pem_private_key(Path(files.key).read_bytes(), None)
    text = key.private_bytes(
        serialization.Encoding.PEM,
        getattr(serialization.PrivateFormat, layout),
        serialization.BestAvailableEncryption(b"secret"),
    )
    Path(files.key).write_bytes(FORMS["spaces"](text))
    with pytest.raises(BadCertificate, match="protected by a passphrase"):
        Certificates(files, "n1", HOST)
