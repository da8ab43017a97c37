"""`cute certs init` with a CA that another program has made."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa

from cute_logger.common.tls.certificates import Certificates
from support.certificates import files_of, foreign_ca
from support.command import cute_here

pytestmark = pytest.mark.real

HOST = "log.example.org"
INIT = ("certs", "init", "--renew", "--node", f"n1={HOST}")


@pytest.mark.parametrize("extensions", [[], [x509.SubjectKeyIdentifier(b"not from SHA-1")]])
async def test_any_key_identifier_works(tmp_path, extensions) -> None:
    foreign_ca(tmp_path, *extensions)
    done = await cute_here(*INIT, str(tmp_path))
    assert (done.code, done.stderr) == (0, "")
    assert not Certificates(files_of(tmp_path, "n1"), "n1", HOST).current.fault


@pytest.mark.parametrize(
    "new_key",
    [lambda: rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate],
    ids=["rsa", "ed25519"],
)
async def test_any_kind_of_key_works(tmp_path, new_key) -> None:
    foreign_ca(tmp_path, key=new_key())
    done = await cute_here(*INIT, str(tmp_path))
    assert (done.code, done.stderr) == (0, "")
    assert not Certificates(files_of(tmp_path, "n1"), "n1", HOST).current.fault


@pytest.mark.parametrize(
    ("extensions", "options", "cause"),
    [
        ([x509.NameConstraints([x509.DNSName("example.net")], None)], {}, "subtree"),
        ([x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])], {}, "purpose"),
        ([], {"is_ca": False}, "no CA certificate"),
        ([], {"minutes": (-600, -1)}, "has expired"),
    ],
)
async def test_an_unusable_result_replaces_nothing(tmp_path, extensions, options, cause) -> None:
    foreign_ca(tmp_path, *extensions, **options)
    (tmp_path / "n1.pem").write_text("earlier")
    done = await cute_here(*INIT, str(tmp_path))
    assert done.code == 1
    assert cause in done.stderr
    assert (tmp_path / "n1.pem").read_text() == "earlier"
    assert {path.name for path in tmp_path.iterdir()} == {"ca.pem", "ca-key.pem", "n1.pem"}


async def test_a_ca_that_is_not_yet_valid_gets_a_warning(tmp_path) -> None:
    foreign_ca(tmp_path, minutes=(600, 60_000))
    done = await cute_here(*INIT, str(tmp_path))
    assert done.code == 0
    assert "will be refused until" in done.stderr
