"""The event sourcing guide, followed from start to finish, prints the output that it shows."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from cute_logger.testing import CuteCluster

PAGE = Path(__file__).parents[2] / "docs" / "event-sourcing.md"
FILE = re.compile(r"^```python\n(# (\S+)\n.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^ {4}\$ (.*)\n((?: {4}(?!\$).*\n)*)", re.MULTILINE)
"""Matches a command and its output lines, in which `…` matches anything."""


def test_event_sourcing_guide_runs_as_documented(cute_cluster: CuteCluster, tmp_path: Path) -> None:
    guide = PAGE.read_text().replace("localhost:8101", cute_cluster.urls[0].removeprefix("http://"))
    files, commands = FILE.findall(guide), COMMAND.findall(guide)
    assert (len(files), len(commands)) == (guide.count("```python"), guide.count("    $ "))
    for text, name in files:
        (tmp_path / name).write_text(text)
    (export,) = re.findall(r"^ {4}(export .*)", guide, re.MULTILINE)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

    for command, shown in commands:
        printed = subprocess.check_output(
            ["sh", "-e", "-c", f"{export}\n{command}"],
            cwd=tmp_path,
            env=os.environ | {"PATH": path, "PYTEST_ADDOPTS": f"--basetemp={tmp_path / 'nodes'}"},
            text=True,
            timeout=240,
        )
        pattern = re.escape(" ".join(shown.split())).replace("…", ".*")
        assert re.fullmatch(pattern, " ".join(printed.split())), (command, printed)
