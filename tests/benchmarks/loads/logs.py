"""Throughput, disk use and memory of the two log ingestion routes, and syslog-ng's throughput."""

from __future__ import annotations

import asyncio
import gzip
import io
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import aiohttp

from benchmarks.tools.processes import MIB, cpu_s, read_text, rss_mib
from benchmarks.tools.trial import Trial
from cute_logger import AsyncClient
from cute_logger.testing.cluster import ProcessCluster
from support.otlp import JSON, PROTOBUF, export, line, pairs
from support.shippers import SYSLOG_NG, recipes, shipping, syslog_line, syslog_ng

BATCH = 512
DISK_BYTES_MAX = 30
MEMORY_MIB_MAX = 100
_START_US = 1_769_860_800_000_000


def _fields(number: int, text: str) -> dict[str, str]:
    seconds, us = divmod(_START_US + number * 1237, 10**6)
    at = time.strftime(f"%Y-%m-%dT%H:%M:%S.{us:06}+00:00", time.gmtime(seconds))
    return {"time": at, "host": "web-1", "service": "shop", "level": "info", "message": text}


def _otlp(kind: str, lines: list[tuple[int, str]]) -> bytes:
    more = {"severityNumber": 9, "severityText": "INFO", "attributes": pairs({"host": "web-1"})}
    return export(
        kind, (line(text, timeUnixNano=(_START_US + n * 1237) * 1000, **more) for n, text in lines)
    )


_LINES = "/v1/logs/lines"
FORMS: dict[str, tuple[str, str, Callable[[list[tuple[int, str]]], bytes]]] = {
    "OTLP": ("/v1/logs", PROTOBUF, partial(_otlp, PROTOBUF)),
    "OTLP in JSON": ("/v1/logs", JSON, partial(_otlp, JSON)),
    "JSON lines": (
        _LINES,
        JSON,
        lambda some: "\n".join(json.dumps(_fields(*e)) for e in some).encode(),
    ),
    "JSON array": (
        _LINES,
        JSON,
        lambda some: json.dumps([_fields(*each) for each in some]).encode(),
    ),
    "text": (_LINES, "text/plain", lambda some: "\n".join(text for _, text in some).encode()),
}
"""Path, media type and encoder of each kind of request."""


async def logs(
    trial: Trial, folder: str = "/var/log", lines: int = 32_000, rounds: int = 5, mib: int = 64
) -> None:
    """Send the lines of the files `*.log` in `folder` to one node, by OTLP and as plain log lines.

    Requests have 512 lines, each with a time, host, service and level. Targets: at most 30 bytes
    per line on disk, `/v1/logs/lines` at least as fast as OTLP, and at most 100 MiB of additional
    memory for one request of 64 MiB. If syslog-ng is installed, it also relays the lines, with the
    manual's settings and with variants.
    """
    texts = list(islice(cycle(_texts(Path(folder))), lines))
    trial.remark(f"The lines have {sum(map(len, texts)) / lines:.0f} characters on average.")
    async with aiohttp.ClientSession() as http:
        async with ProcessCluster.running(trial.folder / "rates", count=1) as cluster:
            await _rates(trial, http, cluster, texts, rounds)
            if SYSLOG_NG:
                await _syslog_ng(trial, cluster, texts)
        for name in FORMS:
            async with ProcessCluster.running(trial.folder / name, count=1) as cluster:
                await _memory(trial, http, cluster, name, _large(name, texts, mib * MIB))


def _texts(folder: Path) -> Iterator[str]:
    for path in sorted(folder.glob("*.log")):
        yield from filter(str.strip, path.read_text(errors="replace").splitlines())


async def _post(
    http: aiohttp.ClientSession, url: str, name: str, body: bytes, headers: dict[str, str]
) -> None:
    path, kind, _ = FORMS[name]
    headers = headers | {"Content-Type": kind}
    async with http.post(url + path, data=io.BytesIO(body), headers=headers) as response:
        if response.status != 200:
            raise RuntimeError(f"{name}: {response.status} {await response.read()!r}")


async def _rates(
    trial: Trial,
    http: aiohttp.ClientSession,
    cluster: ProcessCluster,
    texts: list[str],
    rounds: int,
) -> None:
    numbered, url, pid = [*enumerate(texts)], cluster.urls[0], cluster.processes["n1"].pid
    parts = [numbered[at : at + BATCH] for at in range(0, len(texts), BATCH)]
    bodies = {name: [*map(form[2], parts)] for name, form in FORMS.items()}

    async def send(name: str, stream: str, left: Iterator[bytes]) -> None:
        for body in left:
            await _post(http, url, name, body, {"Cute-Stream": stream})

    async with AsyncClient(url) as log:
        for name in FORMS:
            await send(name, "warm", iter(bodies[name][:2]))
        for number, name in enumerate([*FORMS] * rounds):
            stream, left = f"logs-{number}", iter(bodies[name])
            began, used_s = time.monotonic(), cpu_s(pid)
            await asyncio.gather(*(send(name, stream, left) for _ in range(4)))
            took_s, used_s = time.monotonic() - began, cpu_s(pid) - used_s
            info = await log.stream(stream)
            trial.expect(info.high_watermark == len(texts), f"{name}: lines are missing")
            figures = {"lines/s": len(texts) / took_s, "CPU µs per line": used_s * 1e6 / len(texts)}
            trial.note(name, figures | {"bytes per line": (size := info.bytes / len(texts))})
            if name != "OTLP":
                trial.compare(name, "OTLP")
            if size > DISK_BYTES_MAX and number < len(FORMS):
                trial.remark(f"{name}: above the wanted {DISK_BYTES_MAX} bytes a line.")


async def _syslog_ng(trial: Trial, cluster: ProcessCluster, texts: list[str]) -> None:
    url, node, recipe = cluster.urls[0], cluster.processes["n1"].pid, recipes()[0]
    waiting = recipe.replace("batch-lines(1000)", "batch-lines(500) batch-timeout(200)")
    async with AsyncClient(url) as log:
        for name, text, window, count in (
            ("manual", recipe, 100_000, len(texts)),
            ("default-window", recipe, 1000, len(texts)),
            ("batch-timeout", waiting, 100_000, len(texts)),
            ("batch-timeout-and-default-window", waiting, 1000, 3000),
        ):
            await log.create_stream(name, {"compression.type": "zstd"})
            text = text.replace(f"{_LINES}?", f"{_LINES}?stream={name}&")
            data = b"".join(syslog_line(each.encode()) for each in texts[:count])
            command = partial(syslog_ng, trial.folder, url, recipe=text, window=window)
            with shipping(command) as (devices, pid):
                began, before = time.monotonic(), (cpu_s(pid), cpu_s(node))
                await asyncio.to_thread(devices.sendall, data)
                while (info := await log.stream(name)).high_watermark < count:
                    await asyncio.sleep(0.05)
                figures = {
                    "lines/s": count / (time.monotonic() - began),
                    "CPU µs per line, syslog-ng": (cpu_s(pid) - before[0]) * 1e6 / count,
                    "CPU µs per line, node": (cpu_s(node) - before[1]) * 1e6 / count,
                    "bytes per line": info.bytes / count,
                }
            trial.note(f"syslog-ng, {name}", figures)


def _large(name: str, texts: list[str], size: int) -> bytes:
    """Return a request body of nearly `size` bytes in the format `name`, by repeating lines."""
    part = FORMS[name][2]([*enumerate(texts[:: max(1, len(texts) // 2000)])])
    start, end, separator = {
        "OTLP": (b"", b"", b""),
        "OTLP in JSON": (b'{"resourceLogs": [', b"]}", b","),
        "JSON array": (b"[", b"]", b","),
    }.get(name, (b"", b"", b"\n"))
    inner = part.removeprefix(start).removesuffix(end)
    return start + separator.join([inner] * (size // (len(part) + 1))) + end


async def _memory(
    trial: Trial, http: aiohttp.ClientSession, cluster: ProcessCluster, name: str, body: bytes
) -> None:
    url, pid = cluster.urls[0], cluster.processes["n1"].pid
    await _post(http, url, name, FORMS[name][2]([(0, "loads the libraries")]), {})
    before, used_s = rss_mib(pid), cpu_s(pid)
    await _post(http, url, name, body, {})
    used_s = cpu_s(pid) - used_s
    await _post(http, url, name, gzip.compress(body, 1), {"Content-Encoding": "gzip"})
    peak = int(read_text(f"/proc/{pid}/status").partition("VmHWM:")[2].split()[0]) / 1024
    figures = {
        "body, MiB": len(body) / MIB,
        "peak memory, MiB more": peak - before,
        "CPU s": used_s,
    }
    trial.note(f"one large request, {name}", figures)
    trial.expect(peak - before <= MEMORY_MIB_MAX, f"{name} took over {MEMORY_MIB_MAX} MiB")
