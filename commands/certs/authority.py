"""A cluster's own CA in a folder, and the certificates that it signs.

    ca.pem, ca-key.pem    the CA; its key is needed only here, to sign
    n1.pem, n1-key.pem    for each node

A node's certificate has the hosts it is reached by, for clients, and a URI with its id, for the
other nodes (`common/tls/certificates.py`).
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Self

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cute_logger.common.tls.certificates import NODE_URI
from cute_logger.common.tls.pem import read_pem
from cute_logger.storage.filesystem import inherit_owner

CA_DAYS: Final = 3650
CLOCKS_APART: Final = timedelta(hours=1)
"""Backdating of certificates, so that a node whose clock is behind accepts a new one."""
LOOPBACK: Final = frozenset({"localhost", "127.0.0.1", "::1"})

_EdwardsKey = ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey
"""The keys whose signatures have a fixed hash."""
_SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | _EdwardsKey


class Authority:
    def __init__(self, certificate: x509.Certificate, key: _SigningKey) -> None:
        self.certificate = certificate
        self._key = key

    @classmethod
    def new(cls) -> Self:
        key = ec.generate_private_key(ec.SECP256R1())
        name = _x509_name("Cute Logger CA")
        use = _key_usage(signs_certificates=True)
        builder = (
            _certificate_builder(name, name, key, datetime.now(UTC) + timedelta(days=CA_DAYS))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(use, critical=True)
        )
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def read(cls, certificate: bytes, key: bytes) -> Self:
        """Load a CA from its two PEM files. Raises ValueError."""
        try:
            found = x509.load_pem_x509_certificate(certificate)
        except ValueError as error:
            raise ValueError("the certificate file contains no PEM certificate") from error
        try:
            signing = load_pem_private_key(key, password=None)
        except TypeError as error:
            raise ValueError("the key has a passphrase") from error
        except (ValueError, UnsupportedAlgorithm) as error:
            raise ValueError("the key file contains no PEM key") from error
        if not isinstance(signing, _SigningKey):
            raise ValueError("expected an RSA, ECDSA or EdDSA key")
        if signing.public_key() != found.public_key():
            raise ValueError("certificate and key do not match")
        return cls(found, signing)

    @property
    def files(self) -> dict[str, bytes]:
        return {
            "ca.pem": self.certificate.public_bytes(Encoding.PEM),
            "ca-key.pem": _key_pem(self._key),
        }

    def issue_certificate(self, node: str, hosts: Iterable[str], days: int) -> dict[str, bytes]:
        """Issue a certificate and key for `node`, valid for `hosts`; return the contents by file
        name.

        The certificate expires after `days`, or with the CA if that is sooner.
        """
        hosts = {*hosts}
        if hosts & LOOPBACK:
            hosts |= LOOPBACK
        names = [x509.UniformResourceIdentifier(NODE_URI + node), *map(_x509_host, sorted(hosts))]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        end = min(datetime.now(UTC) + timedelta(days=days), self.certificate.not_valid_after_utc)
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = (
            _certificate_builder(_x509_name(node), self.certificate.subject, key, end)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(self._key_identifier(), critical=False)
            .sign(self._key, None if isinstance(self._key, _EdwardsKey) else hashes.SHA256())
        )
        return {
            f"{node}.pem": certificate.public_bytes(Encoding.PEM),
            f"{node}-key.pem": _key_pem(key),
        }

    def _key_identifier(self) -> x509.AuthorityKeyIdentifier:
        """Return the CA's own identifier if it has one: programs derive it in different ways."""
        try:
            own = self.certificate.extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
        except x509.ExtensionNotFound:
            return x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own.value)


def load_or_create(folder: Path) -> tuple[Authority, bool]:
    """Return the CA in the folder, and whether it is new and still has to be written.

    Raises OSError, ValueError.
    """
    certificate, key = folder / "ca.pem", folder / "ca-key.pem"
    if not certificate.exists() and not key.exists():
        return Authority.new(), True
    try:
        return Authority.read(read_pem(str(certificate)), read_pem(str(key))), False
    except ValueError as error:
        raise ValueError(f"{certificate}, {key}: {error}") from error


def write_files(folder: Path, files: Mapping[str, bytes]) -> None:
    """Replace each file atomically. Raises OSError.

    The new file keeps the old one's owner and mode, where permitted.
    """
    for name, content in files.items():
        new, old = folder / f".{name}.new", folder / name
        new.unlink(missing_ok=True)
        mode = 0o600 if name.endswith("-key.pem") else 0o644
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(content)
        if old.exists():
            before = old.stat()
            for owner in (-1, before.st_gid), (before.st_uid, -1):
                with suppress(PermissionError):  # the folder's owner may not give a file away
                    os.chown(new, *owner)
            is_same_group = new.stat().st_gid == before.st_gid
            new.chmod(stat.S_IMODE(before.st_mode) & (0o777 if is_same_group else 0o707))
        elif name != "ca-key.pem":
            inherit_owner(str(new))
        new.replace(old)


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, end: datetime
) -> x509.CertificateBuilder:
    public = key.public_key()
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - CLOCKS_APART)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _x509_name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _x509_host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _key_pem(key: _SigningKey) -> bytes:
    text: bytes = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return text
