"""The fixture `host`, which runs the applications of `programs/` against three nodes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPResponse
from pathlib import Path
from textwrap import dedent
from urllib.request import ProxyHandler, build_opener

import pytest

from cute_logger.testing import CuteCluster
from support.ports import free_ports
from support.waiting import DEADLINE_S, until_blocking

STREAMS = ("produced", "sent", "logged")


class Host:
    programs = Path(__file__).with_name("programs")
    visitors = tuple(f"visitor-{number:02}" for number in range(20))

    def __init__(self, cluster: CuteCluster, folder: Path) -> None:
        self.folder = folder
        self.port, self.status_port = free_ports(2)
        self.address = f"127.0.0.1:{self.port}"
        # A server that embeds another build of this Python has its own standard library.
        library = sysconfig.get_path("stdlib")
        paths = [path for path in sys.path if "-packages" in path or not path.startswith(library)]
        self.variables = {
            "CUTE_SERVER": ",".join(cluster.urls),
            "LINGER_MS": "600000",  # only a hook sends these records
            "PYTHONPATH": os.pathsep.join([str(self.programs), *paths]),
            "SHOP": "",
        }
        self._processes: list[subprocess.Popen[bytes]] = []
        self._log = cluster.client()
        for stream in (*STREAMS, "audit"):
            self._log.create_stream(stream)
        (folder / "output").touch()

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text()

    def start(self, *command: object) -> subprocess.Popen[bytes]:
        with open(self.folder / "output", "ab") as output:
            process = subprocess.Popen(
                [*map(str, command)],
                cwd=self.folder,
                env=os.environ | self.variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def run_script(self, source: str) -> None:
        """Run a Python program that gets the visitors as its arguments, and must succeed."""
        (self.folder / "script.py").write_text(dedent(source))
        assert self.start(sys.executable, "script.py", *self.visitors).wait(DEADLINE_S) == 0

    def serve(self, *command: object) -> None:
        """Start a server, and wait until it listens on `port`."""
        server = self.start(*command)

        def is_listening() -> bool:
            assert server.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", self.port)) == 0

        until_blocking(is_listening)

    def stop(self) -> None:
        """Stop the newest process by SIGTERM."""
        self._processes[-1].terminate()
        self._processes[-1].wait(DEADLINE_S)

    def open(self, path: str) -> HTTPResponse:
        opener = build_opener(ProxyHandler({}))
        return opener.open(f"http://{self.address}/{path}", timeout=DEADLINE_S)

    def visit(self, prefix: str = "", *, at_once: int = 4) -> None:
        """Make a request for each visitor, who must get their own record."""

        def fetch(name: str) -> str:
            with self.open(prefix + name) as response:
                return response.read().decode()

        with ThreadPoolExecutor(at_once) as threads:
            assert tuple(threads.map(fetch, self.visitors)) == self.visitors

    def stored(self, stream: str, prefix: str = "visitor") -> tuple[str, ...]:
        records = self._log.read_iter(stream, consistency="linearizable")
        values = [record.value.decode() for record in records]
        return tuple(sorted(value for value in values if value.startswith(prefix)))

    def wait_for_visits(self, streams: Sequence[str] = STREAMS) -> None:
        until_blocking(lambda: min(map(len, map(self.stored, streams))) >= len(self.visitors))
        self.check_visits(streams)

    def check_visits(self, streams: Sequence[str] = STREAMS) -> None:
        """Check that each visitor is in each stream once."""
        for stream in streams:
            assert self.stored(stream) == self.visitors, stream

    def close(self) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@pytest.fixture
def host(cute_cluster: CuteCluster, tmp_path: Path) -> Iterator[Host]:
    host = Host(cute_cluster, tmp_path)
    yield host
    host.close()
    print(host.output)
