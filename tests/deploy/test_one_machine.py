"""The first commands of the deployment guide, with other ports."""

from __future__ import annotations

import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

from cute_logger import Client
from cute_logger.testing.cluster import CUTE
from support.machines import ROOT
from support.ports import free_ports
from support.waiting import DEADLINE_S


def test_three_commands_form_a_cluster(tmp_path: Path) -> None:
    printed = ("8101", "8102", "8103", "9101", "9102", "9103")
    ports = dict(zip(printed, free_ports(6), strict=True))
    page = (ROOT / "deploy/README.md").read_text()
    page = re.sub("|".join(printed), lambda port: str(ports[port[0]]), page)
    with ExitStack() as stack:
        for command in re.findall(r"(?m)^cute (node .*)", page):
            arguments = [word.replace("~", str(tmp_path)) for word in command.split()]
            node = stack.enter_context(subprocess.Popen([*CUTE, *arguments]))
            stack.callback(node.kill)
        with Client(f"127.0.0.1:{ports['8101']}", timeout=3 * DEADLINE_S) as log:
            assert log.produce("orders", "a pear", create=True).first_offset == 0
            assert {node.id for node in log.cluster().nodes} == {"n1", "n2", "n3"}
