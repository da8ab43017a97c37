"""A client may close, half-close or reset its connection at any point of any request or response.

Afterwards every budget is back at zero, no task or socket is left, the event loop is idle, and the
next client is served.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import logging
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import msgpack
import pytest

from cute_logger.client import AsyncClient
from cute_logger.common import frames
from cute_logger.node.http import forward
from cute_logger.node.http.relay import link
from cute_logger.node.http.routes import ROUTES
from cute_logger.node.kafka.handlers import membership
from cute_logger.node.kafka.protocol.messages import MESSAGES
from cute_logger.replication.levels import NEWEST_LEVEL
from cute_logger.replication.raft.messages import PROTOCOL, Hello, encode_frame
from support import door, kafka
from support.certificates import certified, settings_of
from support.departing import WAYS, DepartingClient
from support.extent import extent
from support.ports import free_ports
from support.seeds import SEED
from support.waiting import DEADLINE_S, until

from .conftest import Node, ignore_stalls, node_config, serving
from .kafka.test_any_request import some
from .kafka.test_connection import fetched

pytestmark = [pytest.mark.slow, pytest.mark.interpreter, pytest.mark.seeded]

ROUNDS = extent(25, 200)
CLIENTS = 8
"""Number of clients that connect and leave at once in a round."""
LONG_MS = 30_000
ABSENT_PORT = 1
"""The port of a member that is not running; `free_ports` never gives it to a node."""
LARGE = Random(0).randbytes(150_000).hex().encode()


def http(method: str, path: str, body: Any = b"", **headers: str) -> bytes:
    body = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Host": "127.0.0.1", "Content_Type": "application/json"} | headers
    if "Transfer_Encoding" in headers:
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    else:
        headers["Content_Length"] = str(len(body))
    lines = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items())
    return f"{method} {path} HTTP/1.1\r\n{lines}\r\n".encode() + body


@cache
def http_requests(wait_ms: int) -> dict[str, bytes]:
    """Return valid requests, by name."""
    append = partial(http, "POST", "/v1/streams/sink/records")
    small, large = ({"records": [{"value": text}]} for text in ("x", LARGE.decode()))
    group, take = "/v1/groups/g/streams", {"take": 5, "ttl_ms": 1, "wait_ms": wait_ms}
    requests = {
        "append": append(small),
        "large append": append(large),
        "chunked append": append(large, Transfer_Encoding="chunked"),
        "expecting append": append(large, Expect="100-continue"),
        "gzip append": append(gzip.compress(json.dumps(large).encode()), Content_Encoding="gzip"),
        "transaction": http("POST", "/v1/tx", {"appends": [large | {"stream": "sink"}]}),
        "lines": http(
            "POST", "/v1/logs/lines?stream=sink", (LARGE + b"\n") * 4, Content_Type="text/plain"
        ),
        "jobs": http("POST", f"{group}/full/jobs?timeout_ms=60000", take),
        "no jobs": http("POST", f"{group}/empty/jobs?timeout_ms=60000", take),
        "lease": http("POST", f"{group}/sink/lease?hold_ms={min(wait_ms, 5000)}", {"member": "m"}),
    }
    for path in (
        "streams/full/records?",
        "streams/full/records?contains=a&consistency=linearizable&",
        "streams/empty/records?",
        "streams/sink/records?offset=-1&",
        "log?streams=full&",
        "log?streams=empty&",
    ):
        requests[path] = http("GET", f"/v1/{path}wait_ms={wait_ms}")
        for accept in ("text/event-stream", "application/x-ndjson") if wait_ms == LONG_MS else ():
            requests[f"{path} {accept}"] = http("GET", f"/v1/{path[:-1]}", Accept=accept)
    for path in ("records", "records?order=desc", "keys/k", "counts?contains=a"):
        accept = "application/vnd.cute.batch" if path == "records" else "application/msgpack"
        requests[path] = http("GET", f"/v1/streams/full/{path}", Accept=accept)
    for path in ("/", "/v1/backup/checkpoint", "/metrics"):
        requests[path] = http("GET", path)
    return requests


def http_request(chance: Random, wait_ms: int) -> tuple[str, bytes]:
    if chance.random() < 0.9:
        return chance.choice([*http_requests(wait_ms).items()])
    path = chance.choice([route.path for route in ROUTES if route.method == "GET"])
    return path, http("GET", path.replace("{", "").replace("}", ""))


def framed_request(chance: Random, wait_ms: int) -> tuple[str, bytes]:
    number = chance.randint(1, 5)
    small = door.append(number, door.batch(b"x"), stream="sink")
    requests = {
        "append": small,
        "many appends": small * 300,
        "large append": door.append(number, door.batch(LARGE), stream="sink"),
        "refused append": door.append(number, door.batch(b"x"), stream="missing"),
        "credit": door.frame(number, frames.CREDIT, frames.CREDIT_BYTES.pack(1 << 20)),
        "unfollow": door.frame(number, frames.UNFOLLOW, b""),
        "malformed": bytes(9),
    }
    for stream, offset in (("full", 0), ("empty", 0), ("sink", -1)):
        head = {"stream": stream, "offset": offset, "credit": chance.choice((1, frames.CREDIT_MAX))}
        requests[f"follow {stream}"] = door.frame(number, frames.FOLLOW, msgpack.packb(head))
    return chance.choice([*requests.items()])


def kafka_request(chance: Random, wait_ms: int) -> tuple[str, bytes]:
    kind = chance.choice(("Produce", "Produce", "Fetch", "Fetch", "ListGroups", "any", "any"))
    if kind == "Produce":
        acks, shapes = chance.choice((0, -1)), ((1, 1, 1), (1, 1, 40), (99_999, 1, 3), (None, 8, 1))
        size, batches, count = shape = chance.choice(shapes)  # the last exceeds the body limit
        topics = kafka.of("sink", records=[kafka.batch(LARGE[:size])]) * batches
        data = kafka.request(kind, acks=acks, timeout_ms=30_000, topics=topics)
        return f"Produce acks={acks} {shape}", data * count
    if kind == "Fetch":
        fields = fetched(wait_ms=wait_ms)
        topic = fields["topics"][0]["name"] = chance.choice(("full", "empty"))
        return f"Fetch {topic}", kafka.request(kind, 12, **fields)
    if kind == "ListGroups":  # its response ends with an empty string
        return kind, kafka.request(kind, 0)
    message = chance.choice([*MESSAGES.values()])
    version = chance.randint(message.oldest, message.newest)
    return message.name, kafka.request(message.name, version, **some(message.request, chance))


def hello(sender: str, target: str) -> bytes:
    address = ("127.0.0.1", ABSENT_PORT)
    message = Hello(PROTOCOL, sender, None, None, "disk", address, 0, target, NEWEST_LEVEL)
    return b"".join(encode_frame(message))


def peer_request(chance: Random, wait_ms: int) -> tuple[str, bytes]:
    """Return a `Hello`; that of n3, a member that is not running, is admitted."""
    sender, target = chance.choice(("n3", "n3", "n9")), chance.choice(("n1", "n2"))
    return f"{sender} to {target}", hello(sender, target)


class Protocol(NamedTuple):
    request: Callable[[Random, int], tuple[str, bytes]]
    probe: bytes
    """A request that gets a response."""
    expected: bytes
    """A part of that response."""
    preamble: bytes = b""
    port: str = "http"


PROTOCOLS = {
    "HTTP": Protocol(http_request, http("GET", "/v1/streams/full/keys/k"), b" 200 "),
    "frames": Protocol(framed_request, door.append(1, door.batch(b"x")), b"problem", door.PREAMBLE),
    "Kafka": Protocol(kafka_request, kafka.request("Metadata", 1, topics=None), b"full"),
    "peers": Protocol(peer_request, hello("n3", "n9"), b"not n9", port="raft"),
}


class Visit(NamedTuple):
    """The plan of one client."""

    node: int
    requests: list[str]
    sent_bytes: int
    read_bytes: int
    patience_s: float
    """Time after which the client leaves, even if it has not sent or read that much."""
    iterations: int
    """Iterations of the event loop between its last byte and its departure."""
    way: str


def plan(chance: Random, protocol: Protocol) -> tuple[Visit, bytes]:
    # Only the last request waits long: a node cannot see a departure behind unread requests.
    waits_ms = [20] * chance.choice((0, 0, 1, 4)) + [LONG_MS]
    names, parts = zip(*(protocol.request(chance, wait_ms) for wait_ms in waits_ms), strict=True)
    data = protocol.preamble + b"".join(parts)
    cut = chance.randrange(chance.choice((12, 2500, len(data))))
    visit = Visit(
        node=chance.choice((0, 0, 0, 1)),
        requests=list(names),
        sent_bytes=cut if chance.random() < 0.3 else 1 << 60,
        read_bytes=chance.choice((0, 0, 1, chance.randrange(2_000_000))),
        patience_s=chance.choice((0.02, 0.1)),
        iterations=chance.randrange(chance.choice((1, 8, 100))),
        way=chance.choice(WAYS),
    )
    return visit, data


class Site:
    """A leader and a follower, and the TLS context of their clients."""

    def __init__(self, nodes: list[Node], tls: ssl.SSLContext | None) -> None:
        self.nodes = nodes
        self.tls = tls

    async def visit(self, protocol: Protocol, visit: Visit, data: bytes) -> None:
        client = DepartingClient(self.tls)
        client.bytes_left = visit.sent_bytes
        with suppress(ConnectionError, TimeoutError):
            await client.connect(getattr(self.nodes[visit.node].config, protocol.port))
            async with asyncio.timeout(visit.patience_s):
                await client.send(data)
                left = visit.read_bytes
                while left > 0:
                    left -= len(await client.receive())
        for _ in range(visit.iterations):
            await asyncio.sleep(0)
        try:
            await client.leave(visit.way)
        except TimeoutError:
            raise AssertionError(f"the node did not close its end: {visit}") from None

    async def ask(self, address: tuple[str, int], data: bytes, expected: bytes) -> bytes:
        """Send `data`, and return the response up to `expected` at least."""
        client, response = DepartingClient(self.tls), b""
        with client.socket:
            async with asyncio.timeout(DEADLINE_S):
                await client.connect(address)
                await client.send(data)
                while expected not in response:
                    response += await client.receive()
        return response


@pytest.fixture(params=["plain", "TLS"])
async def site(request: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    # Pooled connections from the follower to the leader would look like leaks.
    monkeypatch.setattr(forward, "LeaderPool", partial(forward.LeaderPool, force_close=True))
    monkeypatch.setattr(link, "IDLE_S", 0.0)
    monkeypatch.setattr(membership, "SESSION_S_MIN", 0.0)
    ignore_stalls(monkeypatch)
    certs, tls = tmp_path / "certs", None
    if request.param == "TLS":
        certified(certs, "n1", "n2", "n3")
        tls = ssl.create_default_context(cafile=certs / "ca.pem")
        tls.load_cert_chain(certs / "n3.pem", certs / "n3-key.pem")
    members = {f"n{i}": ("127.0.0.1", port) for i, port in enumerate(free_ports(2), 1)}
    first, second = (
        node_config(
            tmp_path,
            id=name,
            data=str(tmp_path / name),
            cluster=members,
            raft=address,
            body_bytes_max=2 << 20,
            **(settings_of(certs, name) if tls else {}),
        )
        for name, address in members.items()
    )
    async with serving(first) as n1, serving(second) as n2:
        for node in (n1, n2):
            (listening,) = node.server._listening.sockets
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
            await node.recover()
        async with AsyncClient(first.http_url, ca=tls and certs / "ca.pem", timeout=120) as log:
            for stream in ("full", "empty", "sink"):
                await log.create_stream(stream)
            for _ in range(6):
                await log.produce("full", LARGE, key="k")
            await log.commit_offset("idle", "full", 1)
            await log.add_member("n3", f"127.0.0.1:{ABSENT_PORT}", role="learner")
        await until(lambda: not (n1.context.connections.count or n2.context.connections.count))
        await until(lambda: n1.replica.status.ready and n2.replica.status.ready)
        yield Site(sorted((n1, n2), key=lambda node: not node.replica.status.is_leader), tls)


def open_sockets() -> int:
    count = 0
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            count += os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:")
    return count


def leftovers(site: Site, tasks: set[asyncio.Task[Any]], sockets: int) -> dict[str, Any]:
    """Return what the nodes hold for clients, beyond the `tasks` and `sockets` from before."""
    selector = asyncio.get_running_loop()._selector
    names = [task.get_coro().__qualname__ for task in asyncio.all_tasks() - tasks]
    found = {
        "tasks": [name for name in names if not name.startswith("Peers._dial")],  # they dial n3
        "sockets": max(open_sockets() - sockets, 0),
        "sockets that keep the loop busy": selector.select(0),
        "closed sockets in the loop": [
            number for number in selector.get_map() if not os.path.exists(f"/proc/self/fd/{number}")
        ],
        "callbacks that keep the loop busy": [*asyncio.get_running_loop()._ready],
    }
    for node in site.nodes:
        context, peers = node.context, node.replica._peers
        held = node.held_for_requests() | {
            "connections": context.connections.count
            or context.connections.idle
            or context.connections.non_http,
            "peers": peers.strangers or "n3" in peers.inbound,
        }
        found |= {f"{node.config.id}: {name}": value for name, value in held.items()}
    return {name: value for name, value in found.items() if value}


@pytest.mark.parametrize("name", PROTOCOLS)
async def test_departed_clients_leave_nothing_behind(site: Site, name: str, caplog: Any) -> None:
    protocol, chance = PROTOCOLS[name], Random(f"{SEED} {name} {site.tls is None}")
    left = partial(leftovers, site, asyncio.all_tasks(), open_sockets())
    for _ in range(ROUNDS):
        plans = [plan(chance, protocol) for _ in range(CLIENTS)]
        visits = "\n".join(str(visit) for visit, _ in plans)
        await asyncio.gather(*(site.visit(protocol, *each) for each in plans))
        try:  # sooner than the node's timeouts of 30 s, which would hide a leak
            await until(lambda: not left(), deadline_s=25)
        except AssertionError:
            pytest.fail(f"{left()} after\n{visits}")
        for node in site.nodes:
            address = getattr(node.config, protocol.port)
            await site.ask(address, protocol.preamble + protocol.probe, protocol.expected)
        noise = [r for r in caplog.records if r.levelno >= logging.ERROR or r.name == "asyncio"]
        assert not noise, visits


@pytest.mark.parametrize("site", ["plain"], indirect=True)
async def test_http_requests_of_the_property_test_are_valid(site: Site) -> None:
    for name, data in (http_requests(LONG_MS) | http_requests(1)).items():
        response = await site.ask(site.nodes[0].config.http, data, b"Cute-Node")
        assert b"HTTP/1.1 200 " in response, (name, response)
