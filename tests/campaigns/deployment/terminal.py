"""The operator's terminal, which runs the manual's commands as printed."""

from __future__ import annotations

import base64
import os
import re
import shutil
import socketserver
import subprocess
import textwrap
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final

from support.machines import ROOT

from .containers import Result

DEADLINE_S: Final = 900
NICE: Final = ("nice", "-n", "5")
"""The prefix of programs that would not share the nodes' processors in a real deployment."""
_FORWARD: Final = r"""
exec 3<>/dev/tcp/127.0.0.1/%d
printf '%%s\0' "$PWD" "$@" | base64 -w0 >&3; echo >&3
for part in code out err; do IFS= read -r -d '' $part <&3; done
printf %%s "$out"; printf %%s "$err" >&2; exit "$code"
"""
"""A script that sends its folder and arguments to a port, and ends with the result."""


def blocks_of(page: Path, heading: str) -> list[str]:
    """Return the blocks of commands between `heading` and the next heading."""
    sections = re.split(r"(?m)^#+ (.*)\n", page.read_text())
    text = sections[sections.index(heading, 2) + 1]
    return [textwrap.dedent(block) for block in re.findall(r"(?m)(?:^    .*\n)+", text)]


def wait_for(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out after {DEADLINE_S} s: {what}"
        time.sleep(1)


def in_background(work: Callable[[], object]) -> None:
    threading.Thread(target=work, daemon=True).start()


class Terminal:
    def __init__(self, folder: Path, page: str, shared_page: str | None = None) -> None:
        self.clone = folder / "clone"
        self.page = ROOT / "deploy" / page
        self._shared_page = ROOT / "deploy" / (shared_page or page)
        self._log = folder / "terminal.log"
        self._programs = folder / "bin"
        self._programs.mkdir()
        path = f"{self._programs}:{ROOT}/.venv/bin:{os.environ['PATH']}"
        self._environment = {"PATH": path, "HOME": str(folder), "LANG": "C.UTF-8"}

    def check_out(self, checkout: Path) -> None:
        private = shutil.ignore_patterns("secrets", ".env")
        shutil.copytree(
            checkout / "deploy", self.clone / "deploy", ignore=private, dirs_exist_ok=True
        )

    def clone_again(self) -> None:
        """Replace the clone by one without any edit or secret."""
        shutil.rmtree(self.clone)
        self.check_out(ROOT)

    def blocks(self, heading: str) -> list[str]:
        """Return the commands of the page's section, or else of the shared page's."""
        has_section = f"# {heading}\n" in self.page.read_text()
        return blocks_of(self.page if has_section else self._shared_page, heading)

    def follow(self, heading: str, block: int | None = None, typed: str = "") -> None:
        """Run one block of the page's section, or all."""
        blocks = self.blocks(heading)
        for script in blocks if block is None else [blocks[block]]:
            self.run(script, typed)

    def run(self, script: str, typed: str = "") -> str:
        """Run a script that must succeed, and return its output."""
        result = self.attempt(script, typed)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    def attempt(self, script: str, typed: str = "") -> Result:
        (preamble,) = blocks_of(self.page, "In each terminal")
        strict = script.replace("&&\n", "\n")  # -e ignores a failure before &&
        self._record(f"{time.strftime('%X')} $ {script}\n")
        result = subprocess.run(
            [*NICE, "bash", "-eo", "pipefail", "-c", preamble + strict],
            cwd=self.clone,
            env=self._environment,
            input=typed,
            capture_output=True,
            text=True,
            check=False,
            timeout=DEADLINE_S,
        )
        self._record(f"{result.stdout}{result.stderr}[exit code {result.returncode}]\n")
        return result

    def add_program(
        self, name: str, handle: Callable[[Path, list[str]], Result], first_line: str = ""
    ) -> None:
        """Add a program that runs `first_line`, and then `handle(folder, arguments)`."""

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                folder, *arguments, _ = base64.b64decode(self.rfile.readline()).decode().split("\0")
                try:
                    result = handle(Path(folder), arguments)
                except Exception:
                    result = Result(arguments, 125, "", traceback.format_exc())
                self.wfile.write(
                    f"{result.returncode}\0{result.stdout}\0{result.stderr}\0".encode()
                )

        server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
        server.daemon_threads = True
        in_background(server.serve_forever)
        program = self._programs / name
        program.write_text(f"#!/bin/bash\n{first_line}{_FORWARD % server.server_address[1]}")
        program.chmod(0o755)

    def _record(self, text: str) -> None:
        with self._log.open("a") as log:
            log.write(text)
