"""The senders, each with its recipe as docs/logs.md prints it."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cute_logger.testing.cluster import CUTE
from support.journal_files import WRITER, JournalFiles
from support.ports import free_ports, is_free
from support.shippers import MANUAL, SYSLOG_NG, syslog_line
from support.waiting import until_blocking

HERE: Final = Path(__file__).parent
BUILD: Final = HERE.parents[2] / "build" / "senders"
WRITTEN_S: Final = int(time.time()) - 3 * 3600
"""The time that each line states."""
_BUILDER: Final = "go.opentelemetry.io/collector/cmd/builder@v0.165.0"
_NODE_PACKAGES: Final = ("sdk-logs", "exporter-logs-otlp-http")
_OVERRIDES: Final = re.compile("(?i)^OTEL_|_PROXY$|_CA_BUNDLE$")
"""Variables that would override a recipe."""
_PYTHON_LOOP: Final = """
import sys
for body in sys.stdin:
    number = SeverityNumber.ERROR if " ERROR " in body else SeverityNumber.INFO
    log.emit(severity_number=number, body=body.rstrip())
"""


class NotInstalled(Exception):
    """A program is missing; the message says what to install."""


@dataclass
class Setup:
    """The places that replace those in a recipe."""

    folder: Path
    urls: Sequence[str]
    """The nodes. A recipe names the first."""
    ca: str
    token: str

    def recipe(self, pattern: str) -> str:
        """Return the first block of code that matches, changed for TLS as the manual says."""
        blocks = re.findall(r"^```\w+\n(.*?)^```$", MANUAL.read_text(), re.MULTILINE | re.DOTALL)
        text: str = next(each for each in blocks if re.search(pattern, each))
        text = re.sub(r"# (?=.*/etc/ssl/cute-ca\.pem)", "", text)
        for printed, actual in {
            "http://localhost:8101": self.urls[0],
            "/etc/ssl/cute-ca.pem": self.ca,
            "YOUR_TOKEN": self.token,
            "/var/log/shop": str(self.folder),
            "/var/lib": str(self.folder),
        }.items():
            text = text.replace(printed, actual)
        return text

    def save(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def append(self, lines: list[str]) -> None:
        with (self.folder / "app.log").open("a") as file:
            file.writelines(f"{each}\n" for each in lines)


@dataclass
class Sender:
    """One or two processes, and the way in which an application gives them lines."""

    setup: Setup
    commands: list[list[str]]
    give: Callable[[list[str]], None] | None = None
    """The function that takes lines; None for stdin."""
    variables: dict[str, str] = field(default_factory=dict)
    port: int = 0
    """The port on which it takes syslog messages, instead of by `give`."""
    keeps_time: bool = True
    """Whether the records must have the time `WRITTEN_S`."""
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def start(self) -> None:
        setup = self.setup
        variables = {"CUTE_TOKEN": setup.token, "CUTE_CA": setup.ca} | self.variables
        own = {k: v for k, v in os.environ.items() if not _OVERRIDES.search(k)}
        with (setup.folder / "output").open("ab") as output:
            self.processes = [
                subprocess.Popen(
                    each, stdin=subprocess.PIPE, stdout=output, stderr=output, env=own | variables
                )
                for each in self.commands
            ]
        if self.port:
            until_blocking(lambda: not is_free(self.port))

    def write(self, lines: list[str]) -> None:
        if self.give:
            self.give(lines)
        elif self.port:
            at = time.strftime("%FT%TZ", time.gmtime(WRITTEN_S))
            with socket.create_connection(("127.0.0.1", self.port)) as connection:
                connection.sendall(b"".join(syslog_line(each.encode(), at) for each in lines))
        elif stdin := self.processes[0].stdin:
            stdin.write("".join(f"{each}\n" for each in lines).encode())
            stdin.flush()

    def stop(self, *, is_killed: bool) -> None:
        """End the processes. One that ignores SIGTERM is killed, as systemd does."""
        for process in self.processes:
            with process:
                process.kill() if is_killed else process.terminate()
                try:
                    process.wait(90)
                except subprocess.TimeoutExpired:
                    process.kill()


def _program(name: str, advice: str) -> list[str]:
    """Return the command in the variable of this name in upper case, or else the program."""
    found = os.environ.get(name.upper()) or shutil.which(name)
    if not found:
        raise NotInstalled(f"needs {advice}")
    return shlex.split(found)


def collector(setup: Setup) -> Sender:
    program = os.environ.get("OTELCOL") or shutil.which("otelcol-contrib")
    if not program and not Path(program := str(BUILD / "collector" / "otelcol")).exists():
        go = _program("go", "otelcol-contrib, or Go to build a Collector")
        BUILD.mkdir(parents=True, exist_ok=True)
        manifest = f"--config={HERE / 'collector.yaml'}"
        subprocess.run([*go, "run", _BUILDER, manifest], cwd=BUILD, check=True)
    without_metrics = json.dumps({"service": {"telemetry": {"metrics": {"level": "none"}}}})
    texts = [setup.recipe("otlp_http:"), setup.recipe("file_log:"), without_metrics]
    files = [setup.save(f"{number}.yaml", text) for number, text in enumerate(texts)]
    return Sender(setup, [[program, *(f"--config={each}" for each in files)]], setup.append)


def _syslog_ng(setup: Setup, source: str) -> list[str]:
    if not SYSLOG_NG:
        raise NotInstalled("needs syslog-ng-core and syslog-ng-mod-http")
    text = f"""@version: 3.38
        options {{ use-dns(no); dns-cache(no); }};
        {setup.recipe("destination cute")}
        log {{ source {{ {source}; }}; destination(cute); flags(flow-control); }};"""
    files = [f"--{each}={setup.folder / each}" for each in ("persist-file", "pidfile", "control")]
    return [*SYSLOG_NG, "-F", "-e", "--no-caps", "-f", setup.save("config", text), *files]


def syslog_ng_file(setup: Setup) -> Sender:
    source = f'file("{setup.folder}/app.log" flags(no-parse) log-iw-size(100000))'
    return Sender(setup, [_syslog_ng(setup, source)], setup.append)


def syslog_ng_network(setup: Setup) -> Sender:
    (port,) = free_ports(1)
    source = f'network(ip("127.0.0.1") port({port}) flags(syslog-protocol) log-iw-size(100000))'
    return Sender(setup, [_syslog_ng(setup, source)], port=port)


def _ship(setup: Setup, *words: str) -> list[str]:
    options = ["--follow", f"--host={setup.folder.name}", f"--server={','.join(setup.urls)}"]
    return [*CUTE, "ship", "logs", *words, *options]


def ship_file(setup: Setup) -> Sender:
    return Sender(setup, [_ship(setup, f"{setup.folder}/*.log")], setup.append)


def ship_journal(setup: Setup) -> Sender:
    """Two hosts share the lines, and those of the second arrive a minute late."""
    if not WRITER:
        raise NotInstalled("needs systemd-journal-remote")
    files = JournalFiles(setup.folder / "journal")

    def give(lines: list[str]) -> None:
        files.write_as(1, *lines[::2])
        files.write_as(2, *lines[1::2], late_s=60)

    command = _ship(setup, "--journal", f"--directory={files.folder}")
    return Sender(setup, [command], give, keeps_time=False)


def rsyslog(setup: Setup) -> Sender:
    (port,) = free_ports(1)
    text = f"""module(load="imtcp")
        input(type="imtcp" address="127.0.0.1" port="{port}")
        {setup.recipe("omfile")}"""
    daemon = [*_program("rsyslogd", "rsyslog"), "-n", "-iNONE", "-f", setup.save("config", text)]
    return Sender(setup, [daemon, _ship(setup, f"{setup.folder}/syslog*")], port=port)


def _sdk(setup: Setup, command: list[str], **variables: str) -> Sender:
    variables |= dict(each.split("=", 1) for each in setup.recipe("^OTEL_").splitlines())
    return Sender(setup, [command], variables=variables, keeps_time=False)


def python_sdk(setup: Setup) -> Sender:
    beginning = setup.recipe("OTLPLogExporter").partition("log.emit(")[0]
    return _sdk(setup, [sys.executable, "-c", beginning + _PYTHON_LOOP])


def node_sdk(setup: Setup) -> Sender:
    node = _program("node", "Node.js and npm")
    if not (modules := BUILD / "node_modules").exists():
        packages = [f"@opentelemetry/{each}@0.223.3" for each in _NODE_PACKAGES]
        options = [f"--prefix={BUILD}", "--no-audit", "--no-fund", "--no-update-notifier"]
        subprocess.run([*_program("npm", "npm"), "install", *options, *packages], check=True)
    return _sdk(setup, [*node, str(HERE / "sdk.js")], NODE_PATH=str(modules))
