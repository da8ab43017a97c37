"""A node imports nothing on its event loop. If it does, add the module to `node/preload.py`."""

from __future__ import annotations

import ast
import asyncio
import gzip
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from cute_logger import AsyncClient, Record
from cute_logger.node import preload
from cute_logger.node.http.routes import PAGES, ROUTES
from cute_logger.testing.cluster import ProcessCluster
from support.ports import free_ports
from support.processes import PATIENT
from support.surface.http_facts import http_facts
from support.waiting import DEADLINE_S

ROOT = "a-root-token-of-this-test"
OFF_THE_LOOP = ("google.protobuf", "opentelemetry.proto", "markdown_it")
"""Libraries that only threads use."""
WATCH = """
import asyncio, sys

class Watch:
    def find_spec(self, name, *_):
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return None
        print("imported on the loop:", name, file=sys.stderr, flush=True)

sys.meta_path.insert(0, Watch())
print("watching imports", file=sys.stderr, flush=True)
"""
LINE = '{"message": "Jan  5 10:00:00 web-1 shop: grüß", "at": "2025-01-31 12:00:00"}'
BODIES = (
    *(({}, LINE.encode(name)) for name in ("utf-8-sig", "utf-16", "utf-16-le", "utf-32", "cp1252")),
    ({"Content-Encoding": "gzip"}, gzip.compress(LINE.encode())),
    *(({"Content-Encoding": name}, b"damaged") for name in ("zstd", "snappy", "deflate", "br")),
    ({}, b'{"records": [{"value": "\\ud800"}], "records": NaN}'),
)
TYPES = (
    *(f"application/{name}" for name in ("json", "x-ndjson", "msgpack", "x-protobuf")),
    "text/plain; charset=shift_jis",
)


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder for nodes that log the imports on their loops."""
    (tmp_path / "sitecustomize.py").write_text(WATCH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path


def imported_on_loop(cluster: ProcessCluster) -> set[str]:
    logs = "".join(map(cluster.log_of, cluster.http))
    assert logs.count("watching imports") == len(cluster.http)
    return set(re.findall(r"imported on the loop: (\S+)", logs))


async def test_requests_of_the_released_surface_import_nothing(watched: Path) -> None:
    async with ProcessCluster.running(watched, count=1) as node:
        facts = http_facts(node.urls[0], f"127.0.0.1:{free_ports(1)[0]}")
        assert await asyncio.to_thread(dict, facts)
    assert imported_on_loop(node) == set()


async def test_other_protocols_and_odd_requests_import_nothing(watched: Path) -> None:
    running = ProcessCluster.running(watched, *PATIENT, count=2, tls=True, root_token=ROOT)
    async with running as cluster:
        await use_client(cluster)
        await use_kafka(cluster)
        (follower,) = cluster.http.keys() - {await cluster.leader()}
        await send_odd_requests(cluster, cluster.url(follower))
    assert imported_on_loop(cluster) == set()


async def use_client(cluster: ProcessCluster) -> None:
    async with AsyncClient(cluster.urls, token=ROOT, ca=cluster.variables["CUTE_CA"]) as log:
        await log.create_stream("logs", {"segment.bytes": 16_384})
        await log.create_index("logs", "keys", "key", kind="bloom")
        for codec in ("zstd", "lz4"):
            async with log.producer("logs", compression=codec) as producer:
                await producer.send_many([Record(LINE, key="k")] * 300)
        assert await log.read("logs", contains="GRÜ", ignore_case=True, limit=1)
        assert await log.read("logs", where="message!=grüß", limit=1)
        assert (await log.search_page("logs", "keys", eq="k")).records


async def use_kafka(cluster: ProcessCluster) -> None:
    options = {
        "bootstrap_servers": f"127.0.0.1:{cluster.http['n1']}",
        "security_protocol": "SASL_SSL",
        "ssl_context": cluster.trust,
        "sasl_plain_username": "token",
        "sasl_plain_password": ROOT,
    }
    for codec in ("gzip", "snappy", "lz4", "zstd"):
        producer = AIOKafkaProducer(compression_type=codec, transactional_id=codec, **options)
        async with producer, producer.transaction():
            await producer.send_and_wait("logs", LINE.encode() * 10)
    consumer = AIOKafkaConsumer("logs", group_id="g", auto_offset_reset="earliest", **options)
    async with consumer, asyncio.timeout(DEADLINE_S):
        await consumer.getone()


async def send_odd_requests(cluster: ProcessCluster, url: str) -> None:
    """Request every route, and send bodies of all types and encodings to those that convert."""
    async with aiohttp.ClientSession(url, headers={"Authorization": f"Bearer {ROOT}"}) as session:

        async def send(method: str, path: str, body: bytes, headers: dict[str, str]) -> None:
            request = session.request(method, path, data=body, headers=headers, ssl=cluster.trust)
            async with request as response:
                assert response.status not in (401, 500), path

        for route in (*ROUTES, *PAGES):
            await send(route.method, re.sub(r"{.*?}", "missing", route.path), b"", {})
        await send("GET", "/v1/streams/logs/records?offset=-1&contians=ü", b"", {"Cookie": "a=b"})
        unknown_zone = "/v1/logs/lines?parse=auto&time_zone=Nowhere/Unknown"
        await send("POST", unknown_zone, b"a line", {"Content-Type": "text/plain"})
        for path in (
            "/v1/logs",
            "/v1/logs/lines?parse=auto&time_zone=Europe/Berlin",
            "/v1/streams/logs/records",
        ):
            for kind in TYPES:
                for headers, body in BODIES:
                    await send("POST", path, body, headers | {"Content-Type": kind})


def test_libraries_that_functions_import_are_preloaded() -> None:
    """This also covers the functions that the requests above do not reach."""
    script = (
        "import sys, cute_logger.node.node, cute_logger.node.preload as p; p.preload()\n"
        "for name, module in [*sys.modules.items()]: print(name, vars(module).get('__file__'))"
    )
    lines = subprocess.check_output([sys.executable, "-P", "-c", script], text=True).splitlines()
    files = dict(line.split(" ", 1) for line in lines)
    assert {*preload.MODULES} <= files.keys()
    own = (Path(file) for name, file in files.items() if name.startswith("cute_logger."))
    missing = {name for file in own for name in imported_by_functions(file)} - files.keys()
    assert {name for name in missing if not name.startswith(OFF_THE_LOOP)} == set()


def imported_by_functions(file: Path) -> Iterator[str]:
    """Yield the modules that the file's functions import by absolute names."""
    source = file.read_text()
    if not re.search(r"\n +(from \S+ )?import ", source):  # parsing all files takes seconds
        return
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for node in ast.walk(function):
                if isinstance(node, ast.Import):
                    yield from (each.name for each in node.names)
                elif isinstance(node, ast.ImportFrom) and not node.level:
                    yield node.module
