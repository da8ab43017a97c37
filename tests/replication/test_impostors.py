"""Between nodes, a certificate identifies exactly one node."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from cute_logger.common.tls.certificates import Certificates, TlsFiles
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.members import Config, Member, Members
from cute_logger.replication.raft.messages import PROTOCOL, Hello, encode_frame
from cute_logger.replication.transport.peers import Peers
from support.certificates import HOST, certified, files_of, sign
from support.ports import free_ports
from support.waiting import until

pytestmark = [pytest.mark.real, pytest.mark.slow]


class Inbox:
    def __init__(self) -> None:
        self.heard: set[str] = set()
        self.dialled: set[str] = set()

    def on_introduced(self, peer: str, hello: Hello) -> None:
        self.heard.add(peer)

    def on_connected(self, peer: str) -> None:
        self.dialled.add(peer)

    def receive(self, peer: str, message: object) -> None: ...
    def on_disconnected(self, peer: str) -> None: ...
    def on_still_receiving(self, peer: str) -> None: ...


Start = Callable[[str], Coroutine[Any, Any, Inbox]]


@pytest.fixture
def places() -> dict[str, tuple[str, int]]:
    return {name: (HOST, port) for name, port in zip(("n1", "n2"), free_ports(2), strict=True)}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    certified(tmp_path, "n1", "n2", "n3")
    return tmp_path


@pytest.fixture
async def start(places: dict[str, tuple[str, int]], folder: Path) -> AsyncIterator[Start]:
    initial_members = Config.of(Member(name, *place) for name, place in places.items())
    started: list[Peers] = []

    async def start_one(name: str) -> Inbox:
        certificates = Certificates(files_of(folder, name), name, HOST)
        node = Peers(name, places[name], places[name], None, certificates)
        node.set_members(Members(name, f"disk of {name}", initial_members))
        started.append(node)
        inbox = Inbox()
        await node.start(inbox)
        return inbox

    yield start_one
    for node in started:
        await node.close()


async def test_nodes_with_the_same_ca_communicate(start: Start) -> None:
    n1, n2 = await start("n1"), await start("n2")
    await until(lambda: n1.heard == n1.dialled == {"n2"}, "n1 to hear and dial n2")
    await until(lambda: n2.heard == n2.dialled == {"n1"}, "n2 to hear and dial n1")


def uri(text: str) -> x509.GeneralName:
    return x509.UniformResourceIdentifier(text)


LOOKALIKES: dict[str, tuple[str, list[x509.GeneralName]]] = {
    "a common name": ("n2", [x509.DNSName("client")]),
    "a URI as common name": ("cute:node:n2", [x509.DNSName("client")]),
    "a host name": ("client", [x509.DNSName("n2"), x509.DNSName("cute:node:n2")]),
    "a wildcard": ("*", [uri("cute:node:*"), x509.DNSName("*")]),
    "another case": ("n2", [uri("cute:node:N2")]),
    "another scheme's case": ("n2", [uri("CUTE:node:n2")]),
    "more behind it": ("n2", [uri("cute:node:n2/x")]),
    "more before it": ("n2", [uri("x:cute:node:n2")]),
    "an escape": ("n2", [uri("cute:node:n%32")]),
    "a zero byte": ("n2", [uri("cute:node:n2\0")]),
    "two nodes": ("n2", [uri("cute:node:n2"), uri("cute:node:n3")]),
}


@pytest.fixture(params=[*LOOKALIKES, "another node's", "another CA's", "none"])
def impostor(request: pytest.FixtureRequest, folder: Path) -> TlsFiles | None:
    """The certificate of an attacker who tries to impersonate n2."""
    if request.param == "none":
        return None
    if request.param == "another node's":
        return files_of(folder, "n3")
    if request.param == "another CA's":
        certified(folder / "other", "n2")
        return files_of(folder / "other", "n2")
    common_name, names = LOOKALIKES[request.param]
    return sign(folder, "impostor", common_name, names)


async def test_peer_without_a_node_certificate_cannot_act_as_that_node(
    start: Start, places: dict[str, tuple[str, int]], impostor: TlsFiles | None
) -> None:
    n1 = await start("n1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if impostor is not None:
        context.load_cert_chain(impostor.cert, impostor.key)
    raft = (HOST, places["n2"][1])
    hello = Hello(PROTOCOL, "n2", None, None, "disk of n2", raft, 0, "n1", NEWEST_LEVEL)
    reader, writer = await asyncio.open_connection(*places["n1"], ssl=context)
    with contextlib.suppress(ssl.SSLError, ConnectionError):
        writer.write(b"".join(encode_frame(hello)))
        async with asyncio.timeout(60):
            await reader.read()  # a refusal may come before the end
    writer.transport.abort()
    assert n1.heard == set()


async def test_peer_without_a_node_certificate_is_sent_nothing(
    start: Start,
    places: dict[str, tuple[str, int]],
    impostor: TlsFiles | None,
    caplog: pytest.LogCaptureFixture,
) -> None:
    tls, told, ended = None, bytearray(), asyncio.Event()
    if impostor is not None:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(impostor.cert, impostor.key)

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ssl.SSLError, ConnectionError):
            told.extend(await reader.read())
        writer.transport.abort()
        ended.set()

    async with await asyncio.start_server(listen, *places["n2"], ssl=tls):
        n1 = await start("n1")
        if impostor is None:
            await until(ended.is_set, "n1 to give up")
            assert told.startswith(b"\x16\x03")  # a handshake, which tells nothing
        else:
            await until(lambda: "refused a node" in caplog.messages, "n1 to find out")
            assert told == b""
    assert n1.dialled == set()
