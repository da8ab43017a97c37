"""A token goes in the clear only to an `http://` address, or to loopback without TLS around."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import closing
from math import inf
from pathlib import Path

import pytest

from cute_logger import AsyncClient, Client, ClusterUnreachable, LogHandler
from cute_logger.client.transport.calls import retry
from cute_logger.commands.addresses import nodes_first
from cute_logger.commands.cli.shared import connect
from cute_logger.commands.health import survey
from support.certificates import certified
from support.command import cute_here
from support.waiting import DEADLINE_S

pytestmark = pytest.mark.slow

TLS_HANDSHAKE = b"\x16"


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("certificates")
    certified(folder, "n1")
    return str(folder / "ca.pem")


@pytest.mark.parametrize(
    ("given", "listed", "has_ca", "urls"),
    [
        ("a:1", "https://b:1, https://a:1/", True, ["https://a:1"]),
        ("a:1", "https://a:1", False, ["https://a:1"]),
        ("a:1", "a:1", True, ["https://a:1"]),
        ("a:1", "a:1", False, ["http://a:1"]),
        ("a:1", "http://a:1", True, ["http://a:1"]),
        ("a:1", "", True, ["http://a:1"]),
        ("a:2", "https://a:1", True, ["http://a:2"]),
        ("a:1", "https://a:x,https://a:1", True, ["https://a:1"]),
        (" A:443/", "https://user:pass,word@a", True, ["https://A:443"]),
        ("[::1]:1", "https://[::1]:1", True, ["https://[::1]:1"]),
        ("http://a:1", "https://a:1", True, ["http://a:1"]),
        (["a:1,b:1", "http://c:1"], "a:1,c:1", True, ["https://a:1", "http://b:1", "http://c:1"]),
    ],
)
def test_scheme_of_an_address(
    monkeypatch: pytest.MonkeyPatch, ca: str, given: str, listed: str, has_ca: bool, urls: list[str]
) -> None:
    monkeypatch.setenv("CUTE_SERVER", listed)
    monkeypatch.setenv("CUTE_CA", ca if has_ca else "")
    assert AsyncClient(given)._caller.urls == urls
    with Client(given) as blocking:
        assert blocking._client._caller.urls == urls


@pytest.mark.parametrize(
    ("given", "listed", "has_ca", "urls"),
    [
        ("a:1", "", False, ["https://a:1"]),
        ("10.0.0.1:1", "http://10.0.0.1:1", False, ["https://10.0.0.1:1"]),
        ("localhost.example.org:1", "", False, ["https://localhost.example.org:1"]),
        (None, "a:1", False, ["https://a:1"]),
        ("localhost:1,[::1]:1", "http://a:1", False, ["http://localhost:1", "http://[::1]:1"]),
        ("localhost:1", "", True, ["https://localhost:1"]),
        ("127.0.0.1:1", "http://b:1,HTTPS://a:1", False, ["https://127.0.0.1:1"]),
        ("localhost:1,a:1", "", False, ["https://localhost:1", "https://a:1"]),
        ("http://a:1,b:1", "https://a:1", True, ["http://a:1", "https://b:1"]),
        (None, "", False, [f"http://127.0.0.1:810{n}" for n in (1, 2, 3)]),
        (None, "", True, [f"https://127.0.0.1:810{n}" for n in (1, 2, 3)]),
    ],
)
def test_scheme_of_an_address_that_gets_a_token(
    monkeypatch: pytest.MonkeyPatch, ca: str, given: str, listed: str, has_ca: bool, urls: list[str]
) -> None:
    monkeypatch.setenv("CUTE_SERVER", listed)
    monkeypatch.setenv("CUTE_CA", ca if has_ca else "")
    assert AsyncClient(given, token="t")._caller.urls == urls
    monkeypatch.setenv("CUTE_TOKEN", "t")
    assert AsyncClient(given)._caller.urls == urls


ADVERTISED = ["http://127.0.0.1:2", "http://b:2", "https://c:2"]


@pytest.mark.parametrize(
    ("given", "token", "learnt"),
    [
        ("https://a:1", "t", ["https://c:2"]),
        ("a:1", "t", ["https://c:2"]),
        ("localhost:1", "t", ["http://127.0.0.1:2", "https://c:2"]),
        ("localhost:1", "", ADVERTISED),
        ("http://a:1", "t", ADVERTISED),
    ],
)
def test_advertised_address_gets_no_more_trust_than_the_given_one(
    monkeypatch: pytest.MonkeyPatch, given: str, token: str, learnt: list[str]
) -> None:
    monkeypatch.setenv("CUTE_TOKEN", token)
    # A command makes a second client from the advertised addresses.
    for urls in given, nodes_first(ADVERTISED, [given]):
        endpoints = AsyncClient(urls)._caller._endpoints
        for url in ADVERTISED:
            endpoints.set_leader("n2", url)
        assert [url for url in ADVERTISED if url in endpoints.urls] == learnt


def test_missing_ca_file_matters_only_to_a_listed_address(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("CUTE_SERVER", "https://a:1")
    monkeypatch.setenv("CUTE_CA", str(tmp_path / "missing.pem"))
    assert AsyncClient("http://a:1,b:1")._caller.urls == ["http://a:1", "http://b:1"]
    with pytest.raises(ValueError, match=r"missing\.pem"):
        AsyncClient("a:1")


@pytest.fixture(params=["with a CA", "with the system's CAs"])
async def listener(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, ca: str
) -> AsyncIterator[tuple[str, list[bytes]]]:
    """An address whose other name is in CUTE_SERVER, and the first byte of each connection.

    A call gives up after five attempts, since a short timeout could pass before its first.
    """
    monkeypatch.setattr(retry, "pause_s", lambda _, rounds, *__, **___: 0 if rounds < 4 else inf)
    first_bytes = []

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if first := await reader.read(1):
            first_bytes.append(first)
        writer.close()

    async with await asyncio.start_server(record, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        monkeypatch.setenv("CUTE_SERVER", f"https://{address.replace('127.0.0.1', 'localhost')}")
        monkeypatch.setenv("CUTE_CA", ca if request.param == "with a CA" else "")
        monkeypatch.setenv("CUTE_TOKEN", "the-root-token")
        yield address, first_bytes


@pytest.mark.real
async def test_log_handler_connects_by_tls(listener: tuple[str, list[bytes]]) -> None:
    address, first_bytes = listener
    with closing(LogHandler(address, "logs")) as handler, pytest.raises(ClusterUnreachable):
        await asyncio.to_thread(handler._opened.client.streams, timeout=DEADLINE_S)
    assert {*first_bytes} == {TLS_HANDSHAKE}


@pytest.mark.real
@pytest.mark.parametrize("words", [("stream", "ls"), ("doctor",), ("cluster", "status")])
async def test_command_connects_by_tls(
    listener: tuple[str, list[bytes]], monkeypatch: pytest.MonkeyPatch, words: tuple[str, ...]
) -> None:
    address, first_bytes = listener
    monkeypatch.setattr(connect, "FIRST_CONTACT_S", DEADLINE_S)
    monkeypatch.setattr(survey, "RESPONSE_S", DEADLINE_S)
    variables = {name: os.environ[name] for name in ("CUTE_SERVER", "CUTE_CA", "CUTE_TOKEN")}
    assert (await cute_here(*words, "--server", address, **variables)).code != 0
    assert {*first_bytes} == {TLS_HANDSHAKE}
