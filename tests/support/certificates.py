"""Certificates for nodes, and for attackers who impersonate one."""

from __future__ import annotations

import datetime
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from cute_logger.commands.certs.authority import Authority, load_or_create, write_files
from cute_logger.common.tls.certificates import TlsFiles

HOST = "127.0.0.1"
_BACKDATING = "cute_logger.commands.certs.authority.CLOCKS_APART"


def certified(
    folder: Path, *nodes: str, host: str = HOST, days: float = 365, is_old: bool = False
) -> Authority:
    """Create a certificate for each node in the folder, and the CA's if there is none.

    The certificates are expired if `days` is negative. With `is_old`, they are a year old.
    """
    folder.mkdir(exist_ok=True)
    authority, is_new = load_or_create(folder)
    write_files(folder, authority.files if is_new else {})
    with mock.patch(_BACKDATING, datetime.timedelta(days=365)) if is_old else nullcontext():
        for node in nodes:
            write_files(folder, authority.issue_certificate(node, {host}, days))
    return authority


def files_of(folder: Path, node: str) -> TlsFiles:
    return TlsFiles(
        str(folder / f"{node}.pem"), str(folder / f"{node}-key.pem"), str(folder / "ca.pem")
    )


def settings_of(folder: Path, node: str) -> dict[str, str]:
    """Return a node's TLS settings, by name."""
    files = files_of(folder, node)
    return {"tls_cert": files.cert, "tls_key": files.key, "tls_ca": files.ca}


def sign(
    folder: Path,
    name: str,
    common_name: str,
    names: Iterable[x509.GeneralName],
    key: CertificateIssuerPrivateKeyTypes | None = None,
) -> TlsFiles:
    """Sign a certificate with arbitrary names by the folder's CA, and save it as `NAME.pem`."""
    ca = x509.load_pem_x509_certificate((folder / "ca.pem").read_bytes())
    ca_key = load_pem_private_key((folder / "ca-key.pem").read_bytes(), None)
    assert isinstance(ca_key, ec.EllipticCurvePrivateKey)
    key = key or ec.generate_private_key(ec.SECP256R1())
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common_name)]))
        .issuer_name(ca.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_files(
        folder, {f"{name}.pem": certificate.public_bytes(Encoding.PEM), f"{name}-key.pem": pem}
    )
    return files_of(folder, name)


def foreign_ca(
    folder: Path,
    *extensions: x509.ExtensionType,
    parent: Path | None = None,
    is_ca: bool = True,
    minutes: tuple[int, int] = (-600, 60_000),
    key: CertificateIssuerPrivateKeyTypes | None = None,
) -> None:
    """Write a CA as another program might, valid between these `minutes` from now.

    It is an intermediate of the CA in the folder `parent`, or else a root.
    """
    key = signing_key = key or ec.generate_private_key(ec.SECP256R1())
    subject = issuer = x509.Name.from_rfc4514_string(f"CN={folder.name}")
    if parent is not None:
        issuer = x509.load_pem_x509_certificate((parent / "ca.pem").read_bytes()).subject
        signing_key = load_pem_private_key((parent / "ca-key.pem").read_bytes(), None)
    now = datetime.datetime.now(datetime.UTC)
    start, end = (now + datetime.timedelta(minutes=count) for count in minutes)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(is_ca, None), critical=True)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    folder.mkdir(exist_ok=True)
    digest = None if isinstance(signing_key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    write_files(folder, Authority(builder.sign(signing_key, digest), key).files)
