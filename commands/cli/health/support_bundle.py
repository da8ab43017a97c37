"""`cute support-bundle`: logs, status, metrics and settings in one file."""

from __future__ import annotations

import asyncio
import io
import json
import os
import shutil
import sys
import tarfile
import time
import tomllib
from asyncio.subprocess import PIPE, STDOUT
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import aiohttp
import click

from cute_logger.client.errors import CuteError
from cute_logger.common.plain_text import read_plain
from cute_logger.node.config import SETTINGS
from cute_logger.replication.levels import build_version

from ....client.api.streams import StreamCalls
from ....client.transport.links.urls import base_url, without_password
from ...health.diagnosis import build_report
from ...health.survey import Survey, tls_context
from ..shared.connect import async_command, describing_client, server_option, server_urls
from ..shared.option_types import LocalPath
from .doctor import survey_of

LOG_BYTES_MAX: Final = 16 << 20
"""Bytes taken from the end of each log."""
RESPONSE_S: Final = 5.0


@click.command("support-bundle", epilog="Example: cute support-bundle --log /var/log/cute/n1.log")
@click.argument("file", type=LocalPath(dir_okay=False), required=False)
@click.option(
    "logs",
    "--log",
    type=LocalPath(exists=True, dir_okay=False),
    multiple=True,
    help="A node's log file; repeatable. Default: the journal of the local `cute` service.",
)
@click.option(
    "configs",
    "--config",
    type=LocalPath(exists=True, dir_okay=False),
    multiple=True,
    help="A node's configuration file; repeatable.",
)
@server_option
@async_command
async def support_bundle(
    file: str | None, logs: tuple[str, ...], configs: tuple[str, ...], server: str | None
) -> None:
    """Write logs, status, metrics and settings to FILE (.tar.gz) for troubleshooting.

    The bundle contains no records and no secrets: only known settings are included, and files that
    they name are not read. It does contain stream names, and the logs have clients' addresses and
    the names of tokens. Run it on each machine to collect that node's log.
    """
    survey = await survey_of(server)
    found: dict[str, bytes] = {
        "about.txt": f"cute {build_version()}, Python {sys.version}\n".encode(),
        "doctor.json": _encode_json(build_report(survey)),
        "streams.json": _encode_json(await _fetch_streams(server)),
    }
    given = {without_password(url): url for url in server_urls(server)}
    for url, answer in _responses(survey).items():
        name = url.split("//")[-1].replace(":", "-").replace("/", "-")
        found[f"{name}/cluster.json"] = _encode_json(answer)
        found[f"{name}/metrics.txt"] = await _fetch_url(f"{base_url(given.get(url, url))}/metrics")
    for path in configs:
        found[f"settings/{Path(path).name}"] = _encode_json(_read_settings(path))
    for path in logs:
        found[f"logs/{Path(path).name}"] = _file_tail(path)
    if not logs:
        found["logs/journal.txt"] = await _read_journal()
    target = file or time.strftime("cute-support-%Y%m%d-%H%M%S.tar.gz", time.gmtime())
    print(f"{_write_bundle(target, found)}: {len(found)} files, no records, no secrets")


def _responses(survey: Survey) -> dict[str, Any]:
    errors = {url: str(error) for url, error in survey.failures.items()}
    return {url: asdict(view) for url, view in survey.views.items()} | errors


async def _fetch_streams(server: str | None) -> Any:
    try:
        async with describing_client(StreamCalls, server) as client:
            return [asdict(stream) for stream in await client.streams(timeout=RESPONSE_S)]
    except CuteError as error:
        return str(error)


async def _fetch_url(url: str) -> bytes:
    timeout = aiohttp.ClientTimeout(total=RESPONSE_S)
    token = os.environ.get("CUTE_TOKEN")
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    shown = without_password(url)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.get(shown if token else url, headers=headers, ssl=tls_context()) as answer,
        ):
            return await answer.read()
    except (OSError, TimeoutError, ValueError, aiohttp.ClientError) as error:
        return f"{shown}: {error!r}\n".replace(url, shown).encode()


def _read_settings(path: str) -> dict[str, object]:
    """Return the known settings in this file."""
    try:
        given = tomllib.loads(read_plain(path).decode())
    except (OSError, ValueError) as error:
        return {"error": f"{path} cannot be read: {type(error).__name__}"}
    return {name: value for name, value in given.items() if name in SETTINGS}


def _file_tail(path: str) -> bytes:
    with open(path, "rb") as log:
        size = log.seek(0, io.SEEK_END)
        log.seek(max(0, size - LOG_BYTES_MAX))
        return log.read()


async def _read_journal() -> bytes:
    program = shutil.which("journalctl")
    if program is None:
        return b"journalctl not found: pass log files with --log\n"
    command = (program, "--unit", "cute*", "--no-pager", "--lines", "50000")
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=STDOUT)
    return (await process.communicate())[0][-LOG_BYTES_MAX:]


def _encode_json(value: object) -> bytes:
    return json.dumps(value, indent=2, ensure_ascii=False).encode()


def _write_bundle(target: str, found: dict[str, bytes]) -> str:
    """Write the bundle, and return its absolute path."""
    with tarfile.open(target, "x:gz") as bundle:
        for name, content in found.items():
            about = tarfile.TarInfo(f"cute-support/{name}")
            about.size, about.mtime, about.mode = len(content), int(time.time()), 0o600
            bundle.addfile(about, io.BytesIO(content))
    return os.path.abspath(target)
