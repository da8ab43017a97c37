"""A node with certificates: TLS for both HTTP and frames, and reloading without a restart."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import ssl
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from ipaddress import ip_address
from itertools import permutations
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import pytest
from cryptography import x509

from cute_logger.client import AsyncClient, ClusterUnreachable, InvalidRequest
from cute_logger.client.transport.links.trust import system_tls_context
from cute_logger.commands.certs import authority
from cute_logger.common.tls import certificates as certificates_module
from cute_logger.common.tls import handshakes
from cute_logger.common.tls.certificates import BadCertificate, Certificates
from cute_logger.node import node as node_module
from cute_logger.node.config import ConfigError
from cute_logger.node.requests.admission.certificates import _system_tls_context
from cute_logger.node.service_manager import ServiceManager
from support.certificates import HOST, certified, files_of, foreign_ca, settings_of, sign
from support.command import cute_here
from support.waiting import DEADLINE_S, until

from .conftest import node_config

pytestmark = [pytest.mark.slow, pytest.mark.interpreter]

Start = Callable[..., Awaitable[Any]]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    certified(tmp_path / "certs", "n1", "n2")
    return tmp_path / "certs"


@pytest.fixture
async def node(start_node: Start, folder: Path) -> Any:
    return await start_node(**settings_of(folder, "n1"))


@pytest.mark.quick
async def test_clients_use_frames_and_http_over_tls(node, folder) -> None:
    assert node.config.http_url.startswith("https://")
    async with AsyncClient(node.config.http_url, ca=folder / "ca.pem") as log:
        await log.create_stream("orders")
        receipt = await log.produce("orders", b"x" * 300_000)
        (record,) = await log.read("orders", offset=receipt.first_offset)
        assert record.value == b"x" * 300_000
        assert log._caller._connections.framed._connections, "appends went by HTTP"


@pytest.mark.parametrize("is_intermediate", [False, True])
async def test_nodes_clients_and_commands_accept_the_same_foreign_ca(
    start_node: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_intermediate: bool
) -> None:
    own, root = tmp_path / "own", tmp_path / "root"
    foreign_ca(root)
    foreign_ca(own, parent=root if is_intermediate else None)  # has no keyUsage
    issued = await cute_here("certs", "init", "--node", f"n1={HOST}", str(own))
    assert (issued.code, issued.stderr) == (0, "")
    url = (await start_node(**settings_of(own, "n1"))).config.http_url
    async with AsyncClient(url, ca=own / "ca.pem") as log:
        await log.create_stream("orders")
    listed = await cute_here("stream", "ls", CUTE_SERVER=url, CUTE_CA=str(own / "ca.pem"))
    assert listed.code == 0
    assert b"orders" in listed.stdout

    monkeypatch.setenv("SSL_CERT_FILE", str(own / "ca.pem"))
    for uncached in system_tls_context.__wrapped__, _system_tls_context.__wrapped__:
        async with AsyncClient(url, ca=uncached()) as log:
            await log.produce("orders", b"trusted by the system")


async def test_a_refused_certificate_gets_the_advice_for_its_cause(
    start_node: Start, tmp_path: Path
) -> None:
    foreign_ca(tmp_path / "own")
    foreign_ca(tmp_path / "other")
    names = [x509.UniformResourceIdentifier("cute:node:n1"), x509.IPAddress(ip_address(HOST))]
    sign(tmp_path / "own", "n1", "n1", names)
    url = (await start_node(**settings_of(tmp_path / "own", "n1"))).config.http_url
    right, wrong = tmp_path / "own/ca.pem", tmp_path / "other/ca.pem"
    for server, ca, advice in [
        (url, "", "pass the nodes' CA with --ca"),
        (url, wrong, f"no CA in {wrong} has signed"),
        (url.replace(HOST, "localhost"), right, "needs this address"),
    ]:
        refused = await cute_here("stream", "ls", CUTE_SERVER=server, CUTE_CA=str(ca))
        assert refused.code != 0
        assert advice in refused.stderr


async def test_large_page_of_batches_is_encrypted(node, folder) -> None:
    values = [bytes([number]) * 200_000 for number in range(3)]
    async with AsyncClient(node.config.http_url, ca=folder / "ca.pem", timeout=20) as log:
        for value in values:
            await log.produce("orders", value, create=True)
        assert [record.value for record in await log.read("orders")] == values


async def test_plaintext_client_on_a_tls_port_gets_a_clear_error(node) -> None:
    plain = node.config.http_url.replace("https", "http")
    async with AsyncClient(plain) as log:
        with pytest.raises(InvalidRequest, match="requires TLS: connect to https://"):
            await log.produce("orders", b"secret")


async def why_unreachable(log: AsyncClient) -> str:
    """Return the error of the first attempt, which may take a while on a busy machine."""
    for timeout in (1, 4, 16):
        with pytest.raises(ClusterUnreachable) as refused:
            await log.produce("orders", b"x", timeout=timeout)
        if "tried" in refused.value.facts and "timed out" not in str(refused.value):
            break
    return str(refused.value)


async def test_tls_client_on_a_plaintext_port_gets_a_clear_error(start_node, folder) -> None:
    plain = await start_node()
    url = plain.config.http_url.replace("http", "https")
    async with AsyncClient(url, ca=folder / "ca.pem") as log:
        assert "does not use TLS: use http://" in await why_unreachable(log)


@pytest.mark.quick
async def test_client_rejects_a_certificate_from_another_ca(node, tmp_path) -> None:
    certified(tmp_path / "other", "n1")
    async with AsyncClient(node.config.http_url, ca=tmp_path / "other" / "ca.pem") as log:
        assert "certificate verification failed" in await why_unreachable(log)


async def test_certificate_error_is_logged_at_once_and_retried(
    node, folder, tmp_path, caplog
) -> None:
    certified(tmp_path / "other", "n1")
    own = tmp_path / "other" / "ca.pem"
    async with AsyncClient(node.config.http_url, ca=own, timeout=DEADLINE_S) as log:
        calls = asyncio.gather(log.create_stream("orders"), log.streams())
        await until(lambda: "certificate verification failed" in caplog.text)
        with own.open("ab") as file:
            file.write((folder / "ca.pem").read_bytes())
        await calls
    (warning,) = [each for each in caplog.messages if each.startswith("retrying for up to")]
    assert (node.config.http_url in warning, "Python" in warning) == (True, False)


async def test_warning_says_that_the_ca_variable_is_ignored(node, folder, caplog, monkeypatch):
    monkeypatch.setenv("CUTE_CA", str(folder / "ca.pem"))
    async with AsyncClient(node.config.http_url, timeout=DEADLINE_S) as log:
        call = asyncio.create_task(log.streams())
        await until(lambda: "a client with URLs ignores CUTE_CA" in caplog.text)
        assert call.cancel()


async def test_one_bad_certificate_among_good_ones_is_no_warning(
    node, start_node, folder, tmp_path, caplog
) -> None:
    certified(tmp_path / "other", "n1")
    bad = await start_node(data=tmp_path / "bad", **settings_of(tmp_path / "other", "n1"))
    for urls in permutations([bad.config.http_url, node.config.http_url]):
        async with AsyncClient(urls, ca=folder / "ca.pem", timeout=DEADLINE_S) as log:
            await log.produce("orders", b"x", create=True)
    assert "retrying" not in caplog.text


async def test_advice_for_an_unknown_ca_is_given_once_and_fits_the_caller(node, caplog) -> None:
    urls = [node.config.http_url, node.config.http_url.replace(HOST, "localhost")]
    async with AsyncClient(urls) as log:
        assert (await why_unreachable(log)).count("in Python, pass the nodes' CA as ca=") == 1
    caplog.clear()
    done = await cute_here("stream", "ls", "--server", ",".join(urls))
    assert (done.code, done.stderr.count("--ca FILE"), "Python" in done.stderr) == (4, 1, False)
    assert "retrying" not in caplog.text


@pytest.mark.usefixtures("frames_at_once")
async def test_client_trusts_a_ca_added_while_it_runs(node, folder, tmp_path) -> None:
    """Long-running clients must survive a change of CA."""
    certified(tmp_path / "new", "n1")
    own = tmp_path / "ca.pem"
    own.write_bytes((folder / "ca.pem").read_bytes())
    async with AsyncClient(node.config.http_url, ca=own) as log:
        await log.create_stream("orders")
        with own.open("ab") as file:
            file.write((tmp_path / "new" / "ca.pem").read_bytes())
        for name in ("n1.pem", "n1-key.pem", "ca.pem"):
            (folder / name).write_bytes((tmp_path / "new" / name).read_bytes())
        node.context.certificates.check()
        for connection in [*log._caller._connections.framed._connections.values()]:
            connection.abort()
        await log.produce("orders", b"x")
        async with AsyncClient(node.config.http_url, ca=tmp_path / "new" / "ca.pem") as newer:
            assert [record.value for record in await newer.read("orders")] == [b"x"]


async def certificate_of(node: Any, folder: Path) -> str:
    trust = ssl.create_default_context(cafile=folder / "ca.pem")
    _, writer = await asyncio.open_connection(*node.config.http, ssl=trust)
    try:
        return str(writer.get_extra_info("peercert")["serialNumber"])
    finally:
        writer.transport.abort()


@pytest.mark.usefixtures("frames_at_once")
async def test_new_files_are_used_for_new_connections(node, folder, monkeypatch, caplog) -> None:
    before = await certificate_of(node, folder)
    async with AsyncClient(node.config.http_url, ca=folder / "ca.pem") as log:
        await log.create_stream("orders")
        await log.produce("orders", b"before")
        (connection,) = log._caller._connections.framed._connections.values()
        (folder / "n1.pem").write_bytes(b"half a certifica")
        with caplog.at_level(logging.INFO):
            node.context.certificates.check()
            node.context.certificates.check()
            assert caplog.messages == ["the old certificates stay in use"]
            assert await certificate_of(node, folder) == before
            certified(folder, "n1")
            node.context.certificates.check()
            assert caplog.messages[-1] == "new certificates are in use"
        assert await certificate_of(node, folder) != before
        await log.produce("orders", b"after")
        assert [*log._caller._connections.framed._connections.values()] == [connection]


async def test_mismatched_certificate_and_key_are_reported_until_fixed(
    node, folder, monkeypatch, caplog
) -> None:
    async def findings() -> list[Any]:
        words = ("doctor", "--json", "--server", node.config.http_url)
        done = await cute_here(*words, CUTE_CA=str(folder / "ca.pem"))
        found = json.loads(done.stdout)["findings"]
        return [each["reason"] for each in found if each["code"] == "certificate_files"]

    monkeypatch.setattr(certificates_module, "REMIND_S", 0.0)
    old = (folder / "n1.pem").read_bytes()
    certified(folder, "n1")
    new = (folder / "n1.pem").read_bytes()
    (folder / "n1.pem").write_bytes(old)
    with caplog.at_level(logging.INFO):
        node.context.certificates.check()
        node.context.certificates.check()
        assert caplog.messages.count("the old certificates stay in use") >= 2
        (reason,) = await findings()
        assert "does not match certificate" in reason
        (folder / "n1.pem").write_bytes(new)
        node.context.certificates.check()
        assert "over: the old certificates stay in use" in caplog.messages
    assert await findings() == []


async def test_certificate_files_are_polled_automatically(start_node, folder, monkeypatch) -> None:
    monkeypatch.setattr(certificates_module, "CHECK_S", 0.01)
    node = await start_node(**settings_of(folder, "n1"))
    before = node.context.certificates.current
    certified(folder, "n1")
    await until(lambda: node.context.certificates.current is not before, "the new certificate")


def test_approaching_expiry_causes_a_warning(folder, caplog) -> None:
    certified(folder, "n1", days=20)
    Certificates(files_of(folder, "n1"), "n1", HOST).check()
    assert not caplog.records, "it is short-lived, and new"
    certified(folder, "n1", days=20, is_old=True)
    found = Certificates(files_of(folder, "n1"), "n1", HOST)
    found.check()
    (record,) = caplog.records
    assert record.getMessage() == "a certificate expires soon"
    assert vars(record)["path"] == str(folder / "n1.pem")
    assert vars(record)["days_left"] in (19, 20)


async def test_a_node_that_starts_with_an_old_certificate_takes_the_next(
    start_node, folder, caplog
) -> None:
    certified(folder, "n1", days=-0.01)
    node = await start_node(**settings_of(folder, "n1"))
    (record,) = [each for each in caplog.records if each.levelno == logging.ERROR]
    assert "n1.pem would be refused: certificate has expired" in vars(record)["reason"]
    with pytest.raises(ssl.SSLCertVerificationError, match="certificate has expired"):
        await certificate_of(node, folder)
    certified(folder, "n1")
    node.context.certificates.check()
    assert await certificate_of(node, folder)


async def test_not_yet_valid_certificate_is_used_once_valid(folder, monkeypatch) -> None:
    """This happens when a node starts with a clock that is behind."""
    monkeypatch.setattr(authority, "CLOCKS_APART", timedelta(seconds=-2))
    certified(folder, "n1")
    found = Certificates(files_of(folder, "n1"), "n1", HOST)
    assert "certificate is not yet valid" in found.current.fault

    def is_good() -> bool:
        found.check()
        return not found.current.fault

    await until(is_good, "the certificate's time to come")


async def test_restarted_node_waits_for_its_certificate_files(
    folder, tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr(node_module, "CHECK_S", 0.01)
    config = node_config(tmp_path, **settings_of(folder, "n1"))
    key = (folder / "n1-key.pem").read_bytes()
    (folder / "n1-key.pem").unlink()

    def prepared() -> Awaitable[Any]:
        return node_module._create_context(
            config, lambda: config, asyncio.Event(), ServiceManager({})
        )

    with pytest.raises(ConfigError, match=r"n1-key\.pem cannot be read"):
        await prepared()
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "node").touch()
    waiting = asyncio.ensure_future(prepared())
    await asyncio.sleep(0.05)
    assert not waiting.done()
    (folder / "n1-key.pem").write_bytes(key)
    assert (await waiting).certificates is not None


def _spoil(folder: Path, name: str, content: bytes) -> None:
    (folder / name).write_bytes(content)


def _swap_keys(folder: Path) -> None:
    _spoil(folder, "n1-key.pem", (folder / "n2-key.pem").read_bytes())


def _swap_both(folder: Path) -> None:
    _swap_keys(folder)
    _spoil(folder, "n1.pem", (folder / "n2.pem").read_bytes())


def _change_ca(folder: Path) -> None:
    certified(folder / "other", "n1")
    _spoil(folder, "ca.pem", (folder / "other" / "ca.pem").read_bytes())


WRONG: dict[str, tuple[Callable[[Path], object], str]] = {
    "no file": (lambda at: (at / "n1-key.pem").unlink(), "tls_key: .*n1-key.pem cannot be read"),
    "no certificate": (lambda at: _spoil(at, "n1.pem", b"x"), "tls_cert: .*n1.pem is not in PEM"),
    "no key": (lambda at: _spoil(at, "n1-key.pem", b"x"), "tls_key: .*n1-key.pem is not in PEM"),
    "a certificate as the key": (
        lambda at: _spoil(at, "n1-key.pem", (at / "n1.pem").read_bytes()),
        "tls_key: .*n1-key.pem has no private key",
    ),
    "a key as the certificate": (
        lambda at: _spoil(at, "n1.pem", (at / "n1-key.pem").read_bytes()),
        "tls_cert: .*n1.pem has no certificate",
    ),
    "no CA": (lambda at: _spoil(at, "ca.pem", b"x"), "tls_ca: .*ca.pem has no certificate"),
    "another key": (_swap_keys, "tls_key: .*n1-key.pem does not match certificate .*n1.pem"),
    "wrong order": (
        lambda at: _spoil(
            at, "n1.pem", (at / "ca.pem").read_bytes() + (at / "n1.pem").read_bytes()
        ),
        "tls_cert: .*n1.pem is in the wrong order: .* certificate 2",
    ),
    "another node": (_swap_both, "tls_cert: .*n1.pem is for n2, but this is n1"),
    "another CA": (_change_ca, "tls_cert: .*n1.pem would be refused: "),
    "another host": (
        lambda at: certified(at, "n1", host="10.9.8.7"),
        "tls_cert: .*n1.pem would be refused: .*not valid for '127.0.0.1'",
    ),
}


@pytest.mark.parametrize(("spoil", "told"), WRONG.values(), ids=WRONG.keys())
def test_certificate_error_includes_the_file_path(folder, spoil, told) -> None:
    spoil(folder)
    with pytest.raises(BadCertificate, match=told):
        Certificates(files_of(folder, "n1"), "n1", HOST)


async def test_stalled_handshakes_are_evicted(start_node, folder, monkeypatch) -> None:
    """The oldest is evicted first, so that a fast client connects however
    many others are stalled."""
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 600)
    node = await start_node(connections_max=16, **settings_of(folder, "n1"))
    count = node.context.shares.strangers + 16 + 1
    knocking = [await asyncio.open_connection(*node.config.http) for _ in range(count)]
    reader, _ = knocking[0]
    async with asyncio.timeout(60):
        assert await reader.read() == b""
    assert await certificate_of(node, folder)
    for _, writer in knocking:
        writer.transport.abort()


async def test_burst_of_handshakes_uses_the_free_connection_slots(
    node, folder, monkeypatch
) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 600)
    trust = ssl.create_default_context(cafile=folder / "ca.pem")
    count = node.context.shares.strangers + 40
    clients = [await asyncio.open_connection(*node.config.http) for _ in range(count)]

    async def status(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bytes:
        try:
            await writer.start_tls(trust, server_hostname=HOST)
            writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return await reader.readline()
        finally:
            writer.transport.abort()

    found = await asyncio.gather(*(status(*each) for each in clients), return_exceptions=True)
    assert set(found) == {b"HTTP/1.1 200 OK\r\n"}


async def test_long_queue_of_handshakes_is_answered_newest_first() -> None:
    queue, answered = handshakes.Handshakes(None, None, 2, lambda: 10), []
    for number in range(5):
        queue.begin(transport := Mock())
        queue.queue_response(transport, partial(answered.append, number))
    await until(lambda: len(answered) == 5)
    assert answered == [4, 3, 2, 0, 1]


async def test_wait_in_the_queue_does_not_time_a_handshake_out(monkeypatch) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0)
    queue, transports = handshakes.Handshakes(None, None, 5), [Mock() for _ in range(5)]
    for each in transports:
        queue.begin(each)
        queue.queue_response(each, each.respond)
    await until(lambda: all(each.abort.called for each in transports))
    assert all(each.mock_calls == [call.respond(), call.abort()] for each in transports)


async def test_client_hello_may_exceed_the_first_read(node, folder) -> None:
    trust = ssl.create_default_context(cafile=folder / "ca.pem")
    trust.set_alpn_protocols(["http/1.1", *(f"{number:0200}" for number in range(50))])
    async with node.http.get(node.url("/livez"), ssl=trust) as response:
        assert response.status == 200


async def test_handshake_has_a_timeout(node, monkeypatch) -> None:
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0.1)
    reader, writer = await asyncio.open_connection(*node.config.http)
    writer.write(b"\x16\x03\x01\x02\x00")
    async with asyncio.timeout(60):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
    writer.transport.abort()


def test_old_versions_of_tls_are_refused(folder) -> None:
    current = Certificates(files_of(folder, "n1"), "n1", HOST).current
    assert current.to_clients.minimum_version == ssl.TLSVersion.TLSv1_2
    assert current.from_nodes.minimum_version == ssl.TLSVersion.TLSv1_3


async def test_metrics_report_certificate_validity(node, folder) -> None:
    trust = ssl.create_default_context(cafile=folder / "ca.pem")
    async with node.http.get(node.url("/metrics"), ssl=trust) as answer:
        lines = (await answer.text()).splitlines()
    for setting, days in ("tls_cert", 365), ("tls_ca", 3650):
        name = f'cute_certificate_seconds_left{{setting="{setting}"}}'
        (value,) = [line.removeprefix(name) for line in lines if line.startswith(name)]
        assert days - 1 < float(value) / 86_400 <= days
