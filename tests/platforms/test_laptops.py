"""The README's examples, the client and every command of `cute`, on macOS and Windows."""

from __future__ import annotations

import gzip
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from cute_logger.commands.cli.main import COMMANDS, UNIX_COMMANDS
from support.extent import extent
from support.skips import require_programs
from support.systems import CUTE, MACOS, TIMEOUT_S, WINDOWS, System, interrupt

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")
SESSION = """
import sys
from cute_logger.commands.cli.main import prepare_output, run
prepare_output()
for line in sys.argv[1:]:
    print(f"exit code {run(line.split())}", flush=True)
"""

on_macos = pytest.mark.parametrize("system", [MACOS], indirect=True)
on_windows = pytest.mark.parametrize("system", [WINDOWS], indirect=True)
needs_unix_host = pytest.mark.skipif(sys.platform == WINDOWS, reason="Unix writes its files")


def localized(system: System, text: str) -> str:
    for port, url in enumerate(system.servers.split(","), 8101):
        text = text.replace(f"localhost:{port}", url.removeprefix("http://"))
    return text


def check_session(system: System, expected: dict[str, str]) -> None:
    """Run commands in one process. Each must succeed, and print its expected text."""
    done = system.run(SESSION, *expected)
    results = re.findall(r"(.*?)exit code (\d+)\n", done.stdout, re.DOTALL)
    assert len(results) == len(expected), done.stderr
    for (line, text), (output, code) in zip(expected.items(), results, strict=True):
        assert code == "0", (line, output, done.stderr)
        assert text in output, line


def values(log, stream: str) -> list[str]:
    return [record.value.decode() for record in log.read(stream, consistency="linearizable")]


# ---- the README


@on_macos
def test_readmes_requests_append_and_read(system) -> None:
    requests = re.findall(r"^ {4}\$ (curl .*)", README.replace("\\\n", ""), re.MULTILINE)
    *_, read = [
        subprocess.check_output(shlex.split(localized(system, request)), timeout=TIMEOUT_S)
        for request in requests
    ]
    assert [record["value"] for record in json.loads(read)["records"]] == ["two apples"]


def test_readmes_program_runs_until_ctrl_c_and_resumes(system) -> None:
    (program,) = re.findall(r"^```python\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
    for offset in range(2):
        with system.started(localized(system, program)) as process:
            assert process.stdout.readline() == f"{offset} pear 2\n"
            assert interrupt(process).endswith("KeyboardInterrupt\n")


def test_readmes_commands_work_or_name_wsl(system) -> None:
    pytest.importorskip("pyarrow")
    Path("app.log").write_text("INFO:shop:apples\nERROR:shop:no pears\n")
    ship, count, read, copy = re.findall(r"^ {4}cute ([^#\n]*)", README, re.MULTILINE)
    if system.name == WINDOWS:
        for line in (ship, copy):
            assert "WSL 2" in system.run(CUTE, *line.split()).stderr
        system.cute("produce logs --create", input='{"level": "ERROR", "message": "no pears"}')
    else:
        system.cute(ship)
        assert system.cute(copy).startswith("logs: copied 2 records")
    check_session(system, {count: "ERROR", read: "no pears"})


# ---- the client


@on_windows
@pytest.mark.parametrize(
    "wait",
    [
        "log.streams(timeout=600)",
        "SentFuture().result()",
        "SentFuture().result(600)",
        "Latch().wait()",
    ],
)
def test_ctrl_c_ends_every_kind_of_wait(system, wait) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        program = f"""
from cute_logger import Client
from cute_logger.client.blocking.sent_future import SentFuture
from cute_logger.client.blocking.waiting import Latch
log = Client("127.0.0.1:{silent.getsockname()[1]}")
assert not Latch().wait(0.25)
print("waiting")
{wait}
"""
        with system.started(program) as process:
            assert process.stdout.readline() == "waiting\n"
            assert interrupt(process).endswith("KeyboardInterrupt\n")


def test_producer_worker_log_handler_and_asyncio_client_work(system, log) -> None:
    program = """
import asyncio, logging, sys
from cute_logger import AsyncClient, Client, LogHandler

async def read():
    async with AsyncClient(sys.argv[1:]) as log:
        await log.produce("jobs", "second")
        print(len(await log.read("jobs")))

with Client(sys.argv[1:]) as log:
    with log.producer("jobs") as producer:
        producer.send("first").result()
    with log.work("jobs", group="workers") as jobs:
        print(next(iter(jobs)).record.value)
asyncio.run(read())
logging.getLogger("shop").addHandler(LogHandler(sys.argv[1:], "logs"))
logging.getLogger("shop").error("sent at exit")
"""
    log.create_stream("jobs")
    log.create_stream("logs")
    assert system.python(program, *system.servers.split(",")) == "b'first'\n2\n"
    assert values(log, "logs") == ["sent at exit"]


@needs_unix_host
def test_history_is_replayed_and_imported(system, log) -> None:
    pytest.importorskip("pyarrow")
    for stream in ("orders", "copy"):
        log.create_stream(stream)
    log.produce("orders", "a pear")
    System(MACOS, system.servers).cute("history copy orders old")
    log.trim("orders", before=1)
    check_session(
        system, {"read orders --history old": "a pear", "import copy old/stream=orders": ""}
    )
    assert values(log, "copy") == ["a pear"]


def test_replay_removes_only_abandoned_temporary_folders(system) -> None:
    program = """
import os, tempfile
from cute_logger.commands.history.replay.scratch import Scratch, remove_abandoned
tempfile.tempdir = os.getcwd()
os.makedirs("cute-history-replay-abandoned/files")
scratch = Scratch()
folder = scratch.new_folder()
remove_abandoned()
print(os.path.isdir(folder), len(os.listdir()))
"""
    assert system.python(program) == "True 1\n"
    assert os.listdir() == []


@needs_unix_host
def test_ca_file_may_be_in_utf_16(system) -> None:
    System(MACOS).cute("certs init . --node n1=127.0.0.1")
    Path("ca.pem").write_text(Path("ca.pem").read_text(), encoding="utf-16")
    program = """
from cute_logger.client.transport.links.trust import load_ca_context
print(len(load_ca_context("ca.pem").get_ca_certs()))
"""
    assert system.python(program) == "1\n"


# ---- commands that only talk to a cluster


def test_commands_that_only_talk_to_a_cluster_work(system) -> None:
    Path("rows.csv").write_text("item,count\npear,2\nplum,3\n")
    Path("dump").write_text('{"value": "imported"}\n')
    expected = {
        "stream create orders": "orders",
        "index create orders item value:/item": "",
        "index create orders key key": "",
        "produce orders rows.csv --rows --key-field item": "count=2",
        "import orders dump": "",
        "read orders --since 1970-01-02": "imported",
        "tail orders -n 1": "imported",
        "get orders plum": "plum",
        "search orders item=pear": "pear",
        "count orders": "3",
        "export orders": "plum",
        "stream digest orders": "",
        "group commit audit orders 1": "",
        "group info audit": "orders",
        "clients orders": "write",
        "token ls": "",
        "cluster status": "n3",
        "backup unfollow": "",
        "support-bundle bundle.tar.gz --log dump": "no secrets",
        "bench one-in-flight --seconds 0.2 --processes 1 --producers 1": "one-in-flight",
    }
    tried = {line.split()[0] for line in expected}
    assert tried | {"doctor"} == COMMANDS.keys() - UNIX_COMMANDS
    check_session(system, expected)
    assert json.loads(system.run(CUTE, "doctor", "--json").stdout)  # it may warn of this machine


def test_ctrl_c_ends_tail_with_success(system, log) -> None:
    log.create_stream("orders")
    log.produce("orders", "a pear")
    with system.started(CUTE, "tail", "orders") as process:
        assert process.stdout.readline() == "a pear\n"
        assert (interrupt(process), process.returncode) == ("", 0)


@on_windows
def test_produce_reads_every_byte_of_a_file(system, log) -> None:
    lines = ["Oslo", "Київ", "a\x1ab", "Lima"]
    text = "\r\n".join([*lines, ""])
    files = {"utf-16": text.encode("utf-16"), "gzip": gzip.compress(text.encode(), 0)}
    for name, content in files.items():
        Path(name).write_bytes(content)
        system.cute(f"produce {name} --create", os.path.abspath(name))
        assert values(log, name) == lines


@on_windows
def test_missing_file_is_not_sent_as_a_record(system) -> None:
    assert "no such file" in system.run(CUTE, "produce", "orders", r"C:\data\orders").stderr


@on_windows
def test_arguments_are_not_expanded_and_output_is_utf_8(system) -> None:
    Path("orders.txt").touch()
    system.cute("produce orders --create", '{"city": "Київ $PATH"}')
    assert "orders" in system.cute("stream ls orders*")
    assert "Київ $PATH" in system.cute("count orders --by city --json")


@on_windows
def test_closed_pipe_ends_a_read_quietly(system, log) -> None:
    log.create_stream("orders")
    log.produce("orders", "line\n" * 100_000)
    with system.started(CUTE, "read", "orders") as process:
        process.stdout.close()
        assert (process.stderr.read(), process.wait()) == ("", 0)


@on_windows
def test_drives_and_shares_are_local_folders(system) -> None:
    program = """
import sys
from cute_logger.commands.platforms.paths import from_url_path
from cute_logger.node.setting_values import parse_path
print(*map(parse_path, sys.argv[1:]), from_url_path("/C:/old"))
"""
    paths = [r"C:\old", "d:/old", r"\\nas\share\old"]
    assert system.python(program, *paths).split() == [*paths, "C:/old"]


# ---- commands that need Unix


@on_windows
def test_other_commands_refuse_in_one_line(system) -> None:
    names = [*UNIX_COMMANDS, "backup create", "backup follow", "backup restore"]
    done = system.run(SESSION, *(f"{name} word --option" for name in names))
    assert done.stdout == "exit code 1\n" * len(names)
    assert done.stderr.splitlines() == [
        f"cute: `cute {name}` needs Linux or macOS: on Windows, run it in WSL 2" for name in names
    ]


def test_fixture_survives_faults_or_names_wsl(system) -> None:
    Path("test_it.py").write_text("""
def test_it(cute_cluster):
    log = cute_cluster.client()
    log.create_stream("orders")
    cute_cluster.kill_leader()
    log.produce("orders", "a pear")
    cute_cluster.pause(cute_cluster.leader)
    cute_cluster.heal()
    assert [record.value for record in log.read("orders")] == [b"a pear"]
""")
    program = """
import os, pytest
os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
pytest.main(["-q", "-p", "cute_logger.testing.plugin", "--basetemp=nodes"])
"""
    assert ("WSL 2" if system.name == WINDOWS else "1 passed") in system.python(program)


@on_macos
def test_second_cluster_on_the_same_ports_is_refused(system) -> None:
    port = int(min(system.servers.split(",")).rpartition(":")[2])
    done = system.run(CUTE, "up", f"--http-port={port - 1}")
    assert done.returncode == 1
    assert f"port {port} is claimed by another cute up" in done.stderr


@on_macos
def test_backup_is_restored_and_inspected(system, log) -> None:
    log.create_stream("orders")
    log.produce("orders", "a pear")
    expected = {
        "backup create backups": "",
        "backup verify backups": "",
        "stream rm orders -y": "",
        "backup restore-stream backups orders --as copy": "",
        "backup restore backups --data data --id n1 --cluster n1=127.0.0.1:1": "",
        "log verify data": "",
        "log export data --stream orders": "a pear",
        "recover inspect data": "n1",
    }
    check_session(system, expected)
    assert values(log, "copy") == ["a pear"]


@on_macos
@pytest.mark.parametrize("has_lsof", [True, False])
def test_ship_waits_for_a_line_only_while_it_has_a_writer(
    system, log, has_lsof, monkeypatch
) -> None:
    if not has_lsof:
        os.symlink(shutil.which("false"), "lsof")
        monkeypatch.setenv("PATH", os.getcwd())
    else:
        require_programs("lsof")
    with open("app.log", "wb", buffering=0) as file:
        file.write(b"one\ntw")
        written_at = time.time() - (600 if has_lsof else 3)
        os.utime("app.log", (written_at, written_at))
        system.cute("ship logs app.log --create")
        file.write(b"o")
    os.utime("app.log", (written_at - 600, written_at - 600))
    system.cute("ship logs app.log")
    assert [json.loads(value)["message"] for value in values(log, "logs")] == ["one", "two"]


@on_macos
@pytest.mark.parametrize(
    "line",
    ["sim --mode whole --seeds 1", *extent([], ["sim --seeds 1", "drill --for 5s --seed 1"])],
)
def test_simulator_and_drill_pass(system, line) -> None:
    assert system.cute(line)
