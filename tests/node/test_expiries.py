"""Tokens in use and certificates that expire soon appear in the metrics and in `cute doctor`."""

from __future__ import annotations

import datetime
import ipaddress
import json
import re
import ssl
import time
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from cute_logger.client import AsyncClient
from support.certificates import HOST, settings_of
from support.command import cute_here
from support.waiting import until

pytestmark = pytest.mark.slow

DAY_S = 86_400
ROOT = "r" * 40


async def findings(node: Any, **variables: str) -> list[str]:
    done = await cute_here("doctor", "--json", "--server", node.config.http_url, **variables)
    found = json.loads(done.stdout)["findings"]
    return [each["reason"] for each in found if "expire" in each["reason"]]


async def test_token_is_reported_while_it_is_in_use_and_expires_soon(
    start_node: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "root").write_text(ROOT)
    node, secrets = await start_node(root_token_file=str(tmp_path / "root")), {}

    async def use(name: str, status: int = 200) -> None:
        headers = {"Authorization": f"Bearer {secrets[name]}"}
        await node.call("GET", "/v1/streams", status=status, headers=headers)

    async def days_left() -> list[int]:
        headers = {"Authorization": f"Bearer {ROOT}"}
        async with node.http.get(node.url("/metrics"), headers=headers) as response:
            found = re.findall(r"^cute_token_seconds_left (\S+)", await response.text(), re.M)
        return [round(float(each) / DAY_S) for each in found]

    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        for name, days in (("billing", 3), ("lasting", 90), ("unused", 1)):
            secrets[name] = await log.create_token(name, "read", expires_in_ms=days * DAY_S * 1000)
        assert await days_left() == []
        await use("lasting")
        assert (await days_left(), await findings(node, CUTE_TOKEN=ROOT)) == ([90], [])
        await use("billing")
        assert await days_left() == [3]
        (reason,) = await findings(node, CUTE_TOKEN=ROOT)
        assert reason.startswith("the token billing is in use and expires in")
        assert await findings(node, CUTE_TOKEN=secrets["lasting"]) == [], "only admins list tokens"

        for days, status in ((2, 200), (4, 401)):
            later_ms = int((time.time() + days * DAY_S) * 1000)
            monkeypatch.setattr(node.replica.tokens, "now_ms", lambda at=later_ms: at)
            assert node.context.access.expiries() == {}
            await use("billing", status)
            assert [*node.context.access.expiries()] == ["billing"]
        await log.revoke_token("billing")
        assert node.context.access.expiries() == {}


@pytest.mark.parametrize("new_name", ["build-job", "billing"])
@pytest.mark.parametrize("was_used", [True, False])
async def test_expired_token_is_reported_after_another_was_created(
    start_node: Any, tmp_path: Path, new_name: str, was_used: bool
) -> None:
    (tmp_path / "root").write_text(ROOT)
    node = await start_node(root_token_file=str(tmp_path / "root"))

    async def refusal(secret: str) -> str:
        headers = {"Authorization": f"Bearer {secret}"}
        return (await node.call("GET", "/v1/streams", status=401, headers=headers))["detail"]

    async with AsyncClient(node.config.http_url, token=ROOT) as log:
        old = await log.create_token("billing", "read", expires_in_ms=1)
        (expiry,) = [each.expires_at for each in await log.tokens()]
        await until(lambda: node.replica.tokens.now_ms() > expiry, "the token to expire")
        if was_used:
            await refusal(old)
        new = await log.create_token(new_name, "read")
        node.context.access.evict_revoked_callers()
        assert len(await findings(node, CUTE_TOKEN=ROOT)) == was_used

        assert await refusal(old) == "the token billing has expired"
        assert [each.name for each in await log.tokens()] == [new_name]
        (reason,) = await findings(node, CUTE_TOKEN=ROOT)
        assert "token billing is in use and expired" in reason
        assert ("revoke" in reason) == (new_name != "billing"), "it would revoke the new token"
        assert len(await findings(node, CUTE_TOKEN=new)) == (new_name == "billing")

        await log.revoke_token("billing")
        assert await refusal(old) == "unknown or revoked token"
        assert await findings(node, CUTE_TOKEN=ROOT) == []


class Issued:
    """A certificate that is `age` days old, with `days` left; a CA's unless it is for `n1`."""

    def __init__(
        self, name: str, days: float, by: Issued | None = None, key: Any = None, age: float = 99
    ) -> None:
        self.key = key or ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        by, now = by or self, datetime.datetime.now(datetime.UTC)
        times = [now + datetime.timedelta(days=each) for each in (-age, days)]
        public = self.key.public_key()
        made = x509.CertificateBuilder(
            by.name, self.name, public, x509.random_serial_number(), *times
        )
        hosts = [x509.IPAddress(ipaddress.ip_address(HOST))]
        own = [
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier("cute:node:n1"), *hosts])
        ]
        of_ca = [
            x509.BasicConstraints(True, None),
            x509.KeyUsage(*[False] * 5, True, True, False, False),
        ]
        for each in (
            *(own if name == "n1" else of_ca),
            x509.SubjectKeyIdentifier.from_public_key(public),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(by.key.public_key()),
        ):
            made = made.add_extension(each, critical=isinstance(each, x509.BasicConstraints))
        self.pem = made.sign(by.key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def write_chain(folder: Path, own: Issued, chain: list[Issued], trusted: list[Issued]) -> dict:
    """Write the files of `n1`, and return its settings."""
    (folder / "n1.pem").write_bytes(b"".join(each.pem for each in (own, *chain)))
    (folder / "ca.pem").write_bytes(b"".join(each.pem for each in trusted))
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    (folder / "n1-key.pem").write_bytes(own.key.private_bytes(*form, serialization.NoEncryption()))
    return settings_of(folder, "n1")


@pytest.mark.real
@pytest.mark.parametrize(
    ("case", "cert_days", "ca_days"),
    [
        ("expiring root", 365, 10),
        ("expiring intermediate", 10, 999),
        ("expiring intermediate in the CA file", 365, 10),
        ("new root that has not signed", 365, 10),
        ("old root that has not signed", 365, 999),
        ("root renewed with its key", 365, 999),
        ("expired certificate that is not needed", 365, 999),
        ("intermediates without their root", 365, 999),
        ("intermediate that outlives its root", 365, 10),
    ],
)
async def test_first_expiry_of_the_chain_in_use_is_reported(
    start_node: Any, tmp_path: Path, case: str, cert_days: int, ca_days: int
) -> None:
    old, new = Issued("root", 10), Issued("root", 999)
    middle, lasting = Issued("middle", 10, new), Issued("lasting", 999, old)
    signer, chain, trusted = {
        "expiring root": (old, [], [old]),
        "expiring intermediate": (middle, [middle], [new]),
        "expiring intermediate in the CA file": (middle, [], [new, middle]),
        "new root that has not signed": (old, [], [old, new]),
        "old root that has not signed": (new, [], [old, new]),
        "root renewed with its key": (old, [], [old, Issued("root", 999, key=old.key)]),
        "expired certificate that is not needed": (new, [Issued("cross", -1)], [new]),
        "intermediates without their root": (lasting, [], [Issued("former", -1, new), lasting]),
        "intermediate that outlives its root": (lasting, [], [old, lasting]),
    }[case]
    settings = write_chain(tmp_path, Issued("n1", 365, signer), chain, trusted)
    node = await start_node(**settings)
    ends = node.context.certificates.current.ends
    days = {setting: round((end - time.time()) / DAY_S) for setting, end in ends.items()}
    assert days == {"tls_cert": cert_days, "tls_ca": ca_days}
    found = await findings(node, CUTE_CA=settings["tls_ca"])
    named = [setting for reason in found for setting in re.findall(r"in (tls_\w+) of n1", reason)]
    assert named == [setting for setting, left in days.items() if left == 10]


@pytest.mark.real
@pytest.mark.parametrize(
    ("own", "issuer", "reported"),
    [
        ((0.1, 7), (99, 999), []),
        ((5, 2), (99, 999), []),
        ((5.5, 1.5), (99, 999), ["the certificate of n1"]),
        ((334, 31), (99, 999), []),
        ((336, 29), (99, 999), ["the certificate of n1"]),
        ((0.1, 1), (1, 20), []),
        ((0.1, 7), (999, 20), ["a certificate of the chain in tls_cert of n1"]),
    ],
)
async def test_short_lived_certificate_is_reported_in_the_last_quarter_of_its_life(
    start_node: Any, tmp_path: Path, own: tuple, issuer: tuple, reported: list[str]
) -> None:
    """Each pair is a certificate's age and the time that it has left, in days."""
    root = Issued("root", 9999)
    middle = Issued("middle", issuer[1], root, age=issuer[0])
    settings = write_chain(tmp_path, Issued("n1", own[1], middle, age=own[0]), [middle], [root])
    node = await start_node(**settings)
    found = await findings(node, CUTE_CA=settings["tls_ca"])
    assert [reason.partition(" expires in")[0] for reason in found] == reported
    async with AsyncClient(node.config.http_url, ca=settings["tls_ca"]) as client:
        own_view = (await client.cluster()).findings
    assert sum("expires" in each.reason for each in own_view) == len(reported)
    trust = ssl.create_default_context(cafile=settings["tls_ca"])
    async with node.http.get(node.url("/metrics"), ssl=trust) as response:
        expected = f'cute_certificate_expiring{{setting="tls_cert"}} {len(reported)}'
        assert expected in await response.text()
