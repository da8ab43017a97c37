"""The deployment guide's commands, run as printed on a workstation that reaches three machines.

The addresses differ from the guide's, and the packages that `pip` would install are preinstalled.
"""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from cute_logger.replication.levels import BASE_LEVEL
from cute_logger.testing.cluster import CUTE
from support import netns
from support.extent import IS_WHOLE, extent
from support.machines import ROOT, Machine
from support.waiting import until

START_S = 180
"""Startup timeout; a busy host boots three machines slowly."""
PAGES = (
    (ROOT / "deploy/README.md").read_text(),
    (ROOT / "docs/backups.md").read_text().split("\n## Nightly backups\n")[1].split("\n## ")[0],
    (ROOT / "deploy/monitoring.md").read_text(),
)
GUIDE = "\n".join(PAGES)
PROGRAMS = {
    "ssh": """
[ "$1" = -n ] && shift && exec < /dev/null
host=${1#root@}; shift
exec nsenter --target "$(cat "$DESK/$host")" --all bash -c "cd; umask 027; $*"
""",
    "git": f"exec tar c -C {ROOT} deploy",
    "cute": f'exec {" ".join(CUTE)} "$@"',
}
"""Stand-ins for the programs that the guide calls, by name."""

Shell: TypeAlias = Callable[..., str]


def blocks() -> list[str]:
    found = re.findall(r"^\n((?:    .*\n|\n(?=    ))+)", GUIDE, re.MULTILINE)
    lines = (re.sub("^    ", "", block, flags=re.MULTILINE) for block in found)
    return [
        re.sub("(python3 -m venv|/opt/cute/bin/pip) .*", "true", each).replace("10.0.0", "10.77.0")
        for each in lines
    ]


@pytest.fixture
async def lab(tmp_path: Path, product: Path) -> AsyncIterator[tuple[dict[str, Machine], Shell]]:
    """The machines by address, and a workstation shell that runs lines and returns their output."""
    if reason := netns.why_not():
        pytest.skip(reason)
    desk = tmp_path / "desk"
    (desk / "bin").mkdir(parents=True)
    (desk / "deploy").symlink_to(ROOT / "deploy")
    for name, text in PROGRAMS.items():
        (desk / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (desk / "bin" / name).chmod(0o755)
    with ExitStack() as stack:
        names = extent(("n1", "n2", "n3"), ("n1", "n2", "n3", "n4"))
        network = stack.enter_context(closing(netns.Network(names)))
        machines = {}
        for name, host in network.hosts.items():
            (tmp_path / name).mkdir()
            machine = machines[host] = Machine(tmp_path / name, product, network.file(name))
            stack.callback(machine.remove)
            machine.build()
            machine.boot("basic.target")
        for host, machine in machines.items():
            await until(lambda each=machine: is_up(each), "a machine boots", START_S)
            (desk / host).write_text(machine.init())
        (desk / "10.77.0.4").write_text(machine.init())  # Prometheus is on the last

        def shell(*lines: str) -> str:
            begin = f'set -e; cd {desk}; export DESK={desk} PATH="{desk}/bin:$PATH"'
            done = subprocess.run(
                [*network.prefix(), "bash"],
                input="\n".join([begin, *lines]),
                capture_output=True,
                text=True,
                check=False,
            )
            assert done.returncode == 0, done.stdout + done.stderr
            return done.stdout

        yield machines, shell


def is_up(machine: Machine) -> bool:
    return machine.run("systemctl", "is-active", "basic.target") == "active"


def held_levels(shell: Shell, access: str) -> list[int | None]:
    status = json.loads(shell(access, "cute cluster status --json --server https://10.77.0.1:8101"))
    return [node["held_level"] for node in status["nodes"]]


def check_certificates(
    shell: Shell, certificates: str, nodes: str, access: str, add: str, upgrade: str
) -> None:
    """Check that a new clone cannot change a machine, and that the first clone can renew."""

    def refusal(*lines: str) -> str:
        return shell(f"if bash -ec {shlex.quote(''.join(lines))} 2>&1 </dev/null; then exit 1; fi")

    read_installed = "ssh -n root@10.77.0.1 'cat /etc/cute/{*.pem,root-token,node.toml}'"
    renew = "deploy/send-certs.sh renew n1 10.77.0.1"
    before = shell(read_installed)
    shell("mv certs kept")
    assert "ca-key.pem" in refusal(add)
    assert "does not trust" in refusal(certificates, nodes)
    assert "does not trust" in refusal(renew)
    assert "curl: (60)" in refusal(access, upgrade)
    shell("rm -r certs", "mv kept certs")
    assert "does not name n2.pem" in refusal(renew.replace("n1", "n2"))
    assert "is not for n1" in refusal(renew.replace("renew", "install"))
    shell(
        """printf 'id = "n1"\\ninsecure = true\\n' > certs/node.toml""",
        renew.replace("renew", "install"),
    )
    shell("mv certs/root-token kept")
    assert "differs from certs/root-token" in refusal(certificates, nodes)
    shell("mv kept certs/root-token", certificates, nodes)
    assert shell(read_installed) == before

    shell("cute certs init certs --renew --node n1=10.77.0.1", renew)
    for name in ("n1.pem", "n1-key.pem"):
        shell(f"ssh root@10.77.0.1 'runuser -u cute cmp /etc/cute/{name}' < certs/{name}")


async def test_deployment_guide_builds_a_cluster_with_backups_and_alerts(lab: Any) -> None:
    machines, shell = lab
    certificates, nodes, access, check, add, upgrade, *later = blocks()
    hold, complete, backups, drill, alerts = later
    assert "fine: " in shell(certificates, nodes, access, check)
    shell(access, "cute stream create orders", "echo one | cute produce orders")
    check_certificates(shell, certificates, nodes, access, add, upgrade)
    assert "backup 2" in shell(access, backups)
    assert "orders\t0\t1\t" in shell(drill)
    if shutil.which("prometheus") is not None:
        shell(access, alerts)
        targets = f"curl --silent --fail http://{max(machines)}:9090/api/v1/targets || echo '{{}}'"

        def asked() -> list[str]:
            data = json.loads(shell(targets)).get("data", {})
            return [each["health"] for each in data.get("activeTargets", [])]

        await until(lambda: asked() == ["up"] * 3, "Prometheus asks the nodes")

    if IS_WHOLE:
        started = ("systemctl", "show", "--property", "InvocationID", "cute")
        before = machines["10.77.0.1"].run(*started)
        shell(access, hold, upgrade)
        assert machines["10.77.0.1"].run(*started) != before
        assert held_levels(shell, access) == [BASE_LEVEL, None, None]
        shell(access, complete)
        assert held_levels(shell, access) == [None, None, None]

    machines["10.77.0.1"].remove()
    shell(access, "echo two | cute produce orders")
    assert shell(access, "cute read orders --consistency linearizable") == "one\ntwo\n"

    if IS_WHOLE:
        shell(access, add, "cute cluster add n4 10.77.0.4:9101", "cute cluster remove n1")
        assert shell(access, "cute read orders --server https://10.77.0.4:8101") == "one\ntwo\n"
