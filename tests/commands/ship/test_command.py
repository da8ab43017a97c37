"""`cute ship` as a process: kills, failovers, pipes, errors, and the real logrotate and nginx."""

from __future__ import annotations

import gzip
import lzma
import os
import random
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from cute_logger import AsyncClient
from cute_logger.testing.cluster import CUTE, ProcessCluster
from support.command import cute, cute_here
from support.extent import extent
from support.log_files import messages, numbered, rotate, write
from support.ports import free_ports
from support.programs import MISSING
from support.seeds import seeds
from support.skips import needs_programs
from support.waiting import DEADLINE_S, until_blocking

pytestmark = pytest.mark.slow


@pytest.fixture
def start(cute_cluster) -> Iterator:
    """A function that starts the command."""
    with ExitStack() as stack:

        def start(*words: object) -> subprocess.Popen:
            command = [*CUTE, "ship", "logs", "--create", "--server", ",".join(cute_cluster.urls)]
            process = stack.enter_context(
                subprocess.Popen([*command, *map(str, words)], stdin=subprocess.PIPE, bufsize=0)
            )
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.real
@pytest.mark.parametrize("seed", seeds(extent(1, 8)))
def test_every_line_is_stored_once_through_rotations_kills_and_failovers(
    cute_cluster, start, tmp_path, seed
) -> None:
    rng, path, log = random.Random(seed), tmp_path / "app.log", cute_cluster.client()
    files = [write(path, numbered(0, 2))]
    copies = [start(path, "--follow") for _ in range(2)]
    until_blocking(lambda: messages(log))
    steps = ["rotate"] * 8 + ["kill"] * 2 + ["failover"]
    for step in rng.sample(steps, len(steps)) * extent(1, 2):
        before = log.stream("logs").high_watermark
        files[-1] += write(
            path, numbered(sum(map(len, files)), rng.choice([2, 300, extent(1000, 9000)]))
        )
        if step == "rotate":
            rotate(
                path, rng.random() < 0.5, rng.random() < 0.5, lambda: time.sleep(rng.random() / 20)
            )
            files.append([])
            continue
        until_blocking(lambda before=before: log.stream("logs").high_watermark > before)
        if step == "kill":
            copies.pop(0).kill()
            copies.append(start(path, "--follow"))
        else:
            cute_cluster.restart(cute_cluster.kill_leader())
    until_blocking(lambda: log.stream("logs").high_watermark >= sum(map(len, files)))
    assert start(f"{path}*").wait(DEADLINE_S) == 0
    assert [each.poll() for each in copies] == [None, None]
    stored = messages(log)
    assert len(stored) == sum(map(len, files))
    for lines in files:
        assert [*filter(set(lines).__contains__, stored)] == lines


@pytest.mark.real
@needs_programs("nginx", "logrotate")
def test_logs_of_nginx_through_logrotate(cute_cluster, start, tmp_path) -> None:
    log, (port,) = cute_cluster.client(), free_ports(1)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{each}_temp_path temp;" for each in kinds)
    (tmp_path / "nginx.conf").write_text(f"""daemon off; master_process off; pid pid; events {{}}
        error_log error.log; http {{ {temporary} access_log access.log;
        server {{ listen 127.0.0.1:{port}; root none; }} }}""")
    modes = [
        "copytruncate",
        f"create\ndelaycompress\npostrotate\nkill -USR1 $(cat {tmp_path}/pid)\nendscript",
    ]
    with subprocess.Popen(["nginx", "-p", tmp_path, "-c", "nginx.conf", "-e", "stderr"]) as nginx:
        try:
            until_blocking((tmp_path / "pid").exists)
            shipper = start(tmp_path / "*.log", "--follow")
            for number in range(200):
                with socket.create_connection(("127.0.0.1", port)) as connection:
                    connection.sendall(b"GET /%d HTTP/1.0\r\n\r\n" % number)
                    while connection.recv(4096):  # nginx logs before it closes
                        pass
                if number in (5, 105):
                    until_blocking(lambda number=number: len(messages(log)) >= 2 * number)
                if number % 40 == 20:
                    rules = tmp_path / "rules"
                    rules.write_text(
                        f"{tmp_path}/*.log {{\nrotate 9\ncompress\n{modes[number > 99]}\n}}\n"
                    )
                    rules.chmod(0o600)
                    subprocess.run(["logrotate", "-f", "-s", tmp_path / "state", rules], check=True)
        finally:
            nginx.kill()
    until_blocking(lambda: len(messages(log)) >= 400)
    shipper.terminate()
    assert shipper.wait(DEADLINE_S) == start(tmp_path / "*.log*").wait(DEADLINE_S) == 0
    numbers = re.findall(r"GET /(\d+)", "".join(messages(log)))
    assert sorted(map(int, numbers)) == sorted([*range(200)] * 2)
    assert len(log.read("logs", level="error")) == 200


@pytest.mark.real
def test_a_pipe_sends_while_it_is_open_and_keeps_its_last_line_at_a_signal(
    cute_cluster, start
) -> None:
    log, process = cute_cluster.client(), start("-")
    process.stdin.write(b"done\ndone\nhalf")
    until_blocking(lambda: len(messages(log)) == 2)
    process.terminate()
    again = start("-")
    assert process.wait(DEADLINE_S) == 130
    again.communicate(b"done\ndone\nhalf", DEADLINE_S)
    assert (again.returncode, messages(log)) == (0, ["done", "done", "half"] * 2)


@pytest.fixture
def odd_files(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("binary").write_bytes(bytes(range(256)) * 9)
    Path("a.xz").write_bytes(lzma.compress(b"text\n"))
    Path("b.gz").write_bytes(gzip.compress(b"text")[:-9])
    write(Path("good"), ["2025-01-31 12:00:00 ERROR none", "undated"])


@pytest.mark.real
async def test_bad_files_are_named_and_the_others_are_sent_with_the_least_token(
    tmp_path, odd_files
) -> None:
    reasons = {
        "binary": "it is binary",
        "a.xz": "it is compressed with xz",
        "b.gz": "its gzip data is truncated",
        "absent": "No such file",
        "*.log": "no file matches",
        "nodes": "not a regular file",
    }
    words = ["ship", "logs", *reasons, "good", "--host", "web-1", "--time-zone", "+02:00"]
    async with (
        ProcessCluster.running(tmp_path / "nodes", count=1, root_token="the-root-token") as cluster,
        AsyncClient(cluster.urls, token="the-root-token") as log,
    ):

        async def run(streams: str, *more: str) -> Any:
            token = await log.create_token(
                f"t{len(streams)}-{len(more)}", "write", streams=streams.split(), groups=[]
            )
            return await cute_here(*words, *more, CUTE_SERVER=cluster.urls[0], CUTE_TOKEN=token)

        assert "cute stream create logs" in (await run("logs")).stderr
        assert "logs.positions" in (await run("logs", "--create")).stderr
        sent, shown = await run("logs logs.positions"), await cute_here(*words, "--dry-run")
        first, _ = await log.read("logs")
    for done in (sent, shown):
        assert done.code == 1
        assert all(f"{name}: {reason}" in done.stderr for name, reason in reasons.items()), done
    assert sent.stdout == b"2 records stored in logs: 1 undated\n"
    assert shown.stdout.splitlines()[0] == first.value
    assert first.json() == {
        "time": "2025-01-31T10:00:00Z",
        "level": "ERROR",
        "message": "2025-01-31 12:00:00 ERROR none",
        "host": "web-1",
        "file": str(tmp_path / "good"),
    }


@pytest.mark.parametrize(
    "word",
    [
        "-",
        "--host=",
        "--time-zone=Mars",
        "--encoding=rot13",
        "--field=shop",
        "--field=level=loud",
        "--pattern=(",
        "--pattern=unnamed",
        "--journal",
        "--unit=shop",
    ],
)
async def test_wrong_arguments_are_usage_errors(word: str) -> None:
    assert (await cute_here("ship", "logs", "app.log", "--dry-run", word)).code == 2


async def test_a_streams_name_must_leave_room_for_that_of_its_positions() -> None:
    done = await cute_here("ship", "x" * 245, "app.log", "--dry-run")
    assert (done.code, ".positions' is not a valid name" in done.stderr) == (2, True)


@pytest.mark.real
async def test_a_preview_names_the_pattern_that_matches_nothing(tmp_path: Path) -> None:
    (path := tmp_path / "app.log").write_text("order 7\nother\n")
    patterns = "--pattern=order (?P<order>.)", "--pattern=user (?P<user>.)"
    done = await cute_here("ship", "logs", str(path), "--dry-run", *patterns)
    assert (done.code, done.stderr) == (0, "cute: --pattern 2 of 2 matches none of these lines\n")


@pytest.mark.real
async def test_a_preview_is_utf_8_in_any_locale() -> None:
    done = await cute(
        "ship", "logs", "-", "--dry-run", stdin="Köln".encode(), PYTHONIOENCODING="ascii"
    )
    assert "Köln".encode() in done.stdout


@pytest.mark.real
@pytest.mark.skipif(os.getuid() == 0 and not shutil.which("setpriv"), reason=f"{MISSING}setpriv")
def test_unreadable_folders_and_links_are_named_without_failing_the_run(
    cute_cluster, tmp_path
) -> None:
    for name, mode in (("open", 0o700), ("closed", 0), ("unlisted", 0o100)):
        (tmp_path / name).mkdir()
        write(tmp_path / name / "app.log", [name])
        (tmp_path / name).chmod(mode)
    (tmp_path / "open/link.log").symlink_to(tmp_path / "closed/app.log")
    command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"] if os.getuid() == 0 else []
    command += [
        *CUTE,
        "ship",
        "logs",
        f"{tmp_path}/**/*.log",
        "--create",
        "--server",
        cute_cluster.urls[0],
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S)
    assert re.findall(r"([\w.]+) is skipped", done.stderr) == ["closed", "link.log", "unlisted"]
    assert messages(cute_cluster.client()) == ["open"]
