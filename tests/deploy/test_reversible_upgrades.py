"""Each guide's setting for a reversible upgrade reaches the nodes, and has the base level."""

from __future__ import annotations

import re
import shlex
import subprocess
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from campaigns.deployment.terminal import blocks_of
from cute_logger.node.config_sources import load_config
from cute_logger.replication.levels import BASE_LEVEL
from support.machines import ROOT
from support.manifests import build, by_name, copy_manifests, pod_of
from support.pods import environment_of
from support.skips import needs_programs

DEPLOY = ROOT / "deploy"
HEADING = "Keep an upgrade reversible"


def level_max_in(variables: Mapping[str, str]) -> int | None:
    """Return the setting as a node reads it from these variables."""
    required = {"id": "n1", "data": "/data", "cluster": "n1=127.0.0.1:9101"}
    own = {name: value for name, value in variables.items() if "LEVEL" in name}
    return load_config(required, own).feature_level_max


def level_max_of_pods(objects: dict[str, Any]) -> int | None:
    (container,) = pod_of(objects["StatefulSet/cute"])["containers"]
    return level_max_in(environment_of(container, "cute-0", "default"))


def with_line_of(page: str, file: Path, after: str, indent: int) -> str:
    """Return the text of `file`, with the page's YAML inserted after the first line `after`."""
    section = (DEPLOY / page).read_text().split(f"### {HEADING}\n")[1]
    line = re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[0]
    return file.read_text().replace(after, after + textwrap.indent(line, " " * indent), 1)


@pytest.mark.parametrize(
    ("page", "heading"),
    [
        ("README.md", "Install another version"),
        *((page, "Update") for page in ("compose.md", "helm.md", "kustomize.md")),
    ],
)
def test_guide_offers_the_hold_before_the_commands_of_an_upgrade(page: str, heading: str) -> None:
    section = (DEPLOY / page).read_text().split(f"\n## {heading}\n")[1]
    assert "(#keep-an-upgrade-reversible)" in section.split("\n    ")[0]


def test_systemd_drop_in_is_written_and_removed() -> None:
    hold, complete = blocks_of(DEPLOY / "README.md", HEADING)
    ((name, value, file),) = re.findall(r'\\nEnvironment=(\w+)=(\w+)\\n" > (\S+)', hold)
    assert level_max_in({name: value}) == BASE_LEVEL
    assert f"rm -f /etc/systemd/system/cute.service.d/{file}\n" in complete


@needs_programs("helm")
def test_helm_sets_and_removes_the_setting() -> None:
    def level_max_after(*commands: str) -> int | None:
        values = [shlex.split(command)[-1] for command in commands]
        words = ["helm", "template", "cute", DEPLOY / "helm", *(f"--set={each}" for each in values)]
        return level_max_of_pods(by_name(subprocess.check_output(words, text=True)))

    hold, _, complete = blocks_of(DEPLOY / "helm.md", HEADING)
    assert level_max_after() is None
    assert level_max_after(hold) == BASE_LEVEL
    assert level_max_after(hold, complete) is None


@needs_programs("kubectl")
def test_kustomize_passes_the_variable(tmp_path: Path) -> None:
    folder = copy_manifests(tmp_path)
    assert level_max_of_pods(build(folder)) is None
    nodes = folder / "nodes.yaml"
    nodes.write_text(with_line_of("kustomize.md", nodes, " env:\n", indent=12))
    assert level_max_of_pods(build(folder)) == BASE_LEVEL


def test_compose_passes_the_variable_to_every_node() -> None:
    file = DEPLOY / "docker/compose.yaml"
    edited = with_line_of("compose.md", file, "x-settings: &settings\n", indent=2)
    for text, expected in ((file.read_text(), None), (edited, BASE_LEVEL)):
        services = yaml.safe_load(text)["services"]
        for node in ("n1", "n2", "n3"):
            assert level_max_in(services[node]["environment"]) == expected
