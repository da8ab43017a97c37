"""The commands that the two `manage.sh` scripts give to Docker and kubectl."""

from __future__ import annotations

import json
import os
import pty
import shutil
import subprocess
from pathlib import Path

import pytest

from support.machines import ROOT
from support.skips import require_programs
from support.waiting import DEADLINE_S

PROGRAM = """#!/bin/sh
echo "$*" >> "$CALLS"
case "$*" in
"compose config --services") printf '%s\\n' secrets n2 n1 n3 n4 backup grafana ;;
"compose ps"*) echo container ;;
*"can-stop n4 --json") echo "$VERDICT"; [ "$VERDICT" = yes ] ;;
*" doctor") echo "$REPORT"; exit 1 ;;
*CUTE_CLUSTER*) echo cute-0=cute-0.cute-nodes:9101 ;;
*metadata.namespace*) echo logs ;;
"config current-context") echo production ;;
"get statefulset"*requests.storage*) echo 20Gi ;;
"get pvc"*requests.storage*) echo "$SIZES" ;;
*eplicas}) echo 3 ;;
"get pvc cute-backups"*) echo persistentvolumeclaim/cute-backups ;;
"get --filename backup.yaml"*) echo "$IN_FILE" ;;
"get --kustomize"*)
    if grep -q '# - components/separate-claims' kustomization.yaml; then echo "$LISTED"
    else eval "$WHEN_SEPARATED"; fi ;;
*"--entrypoint test"* | *deletionTimestamp*) eval "$SPARE_CHECK" ;;
*status.conditions*) echo Complete ;;
*"--filename -"*) cat ;;
esac
"""


def manage(
    folder: Path, platform: str, *arguments: str, typed: str = "", **answers: str
) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Run a script with programs that only record their calls; return its result and the calls."""
    for name in ("docker", "kubectl", "sleep"):
        (folder / name).write_text(PROGRAM)
        (folder / name).chmod(0o755)
    calls = folder / "calls"
    calls.touch()
    path = f"{folder}:{os.environ['PATH']}"
    private = shutil.ignore_patterns("secrets")
    copy = shutil.copytree(ROOT / "deploy" / platform, folder / "copy", ignore=private)
    result = subprocess.run(
        [copy / "manage.sh", *arguments],
        env={"PATH": path, "CALLS": str(calls), "WAIT_S": "0", **answers},
        input=typed,
        capture_output=True,
        text=True,
    )
    return result, calls.read_text().splitlines()


def test_an_update_never_lets_compose_replace_several_nodes(tmp_path: Path) -> None:
    result, calls = manage(tmp_path, "docker", "update", VERDICT="yes")
    assert result.returncode == 0, result.stderr
    assert [call for call in calls if call.startswith("compose up")] == [
        *(f"compose up --detach --no-deps --wait n{number}" for number in range(1, 5)),
        "compose up --detach --no-deps secrets backup grafana",
    ]


@pytest.mark.parametrize(
    ("verdict", "is_replaced"),
    [
        ({"reason": "any wording", "is_member": False}, True),
        ({"reason": 'n2 is "down"', "is_member": True}, False),
        ({"reason": "nobody leads", "is_member": None}, False),
    ],
)
def test_an_update_waits_only_for_members(
    tmp_path: Path, verdict: dict[str, object], is_replaced: bool
) -> None:
    printed = json.dumps({"node": "n4", "can_stop": False, **verdict})
    result, calls = manage(tmp_path, "docker", "update", VERDICT=printed)
    assert result.stdout == ("" if is_replaced else f"no: {verdict['reason']}\n")
    assert (result.returncode == 0) == is_replaced
    assert ("compose up --detach --no-deps --wait n4" in calls) == is_replaced


@pytest.mark.parametrize("platform", ["docker", "kubernetes"])
@pytest.mark.parametrize("option", ["-h", "--help"])
def test_help_does_not_count_as_a_trial_restore(tmp_path: Path, platform: str, option: str) -> None:
    result, calls = manage(tmp_path, platform, "restore", "/backups", option, typed="yes\n")
    assert calls == []
    assert "usage:" in result.stderr


@pytest.mark.parametrize("sizes", ["", "20Gi 20Gi", "20Gi 100Gi"])
def test_a_restore_names_its_target_and_warns_of_resized_claims(tmp_path: Path, sizes: str) -> None:
    result, _ = manage(tmp_path, "kubernetes", "restore", "/backups", SIZES=sizes)
    assert "nothing was changed" in result.stderr
    assert "namespace logs of the context production" in result.stdout
    assert ("warning:" in result.stderr) == ("100Gi" in sizes)


@pytest.mark.parametrize(
    ("platform", "stop"), [("docker", "compose rm --stop"), ("kubernetes", "--replicas 0")]
)
def test_a_restore_reads_the_backup_only_before_it_stops_the_nodes(
    tmp_path: Path, platform: str, stop: str
) -> None:
    result, calls = manage(tmp_path, platform, "restore", "s3://bucket", typed="yes\n")
    assert result.returncode == 0, result.stderr
    before, after = "\n".join(calls).split(stop)
    assert "s3://bucket" in before
    assert "s3://bucket" not in after


@pytest.mark.parametrize(("option", "separates"), [("--prune", True), ("--dry-run=server", False)])
def test_an_update_separates_the_claims_first(tmp_path: Path, option: str, separates: bool) -> None:
    result, calls = manage(tmp_path, "kubernetes", "update", option)
    assert result.returncode == 0, result.stderr
    before, _ = "\n".join(calls).split("apply --kustomize")
    assert ("last-applied-configuration-" in before) == separates
    options = (tmp_path / "copy/kustomization.yaml").read_text().splitlines()
    assert ("  - components/separate-claims" in options) == separates


@pytest.mark.parametrize("source", ["IN_FILE", "LISTED"])
def test_an_update_protects_a_renamed_claim_from_pruning(tmp_path: Path, source: str) -> None:
    claim = "persistentvolumeclaim/backups-nfs"
    result, calls = manage(tmp_path, "kubernetes", "update", "--prune", **{source: claim})
    assert result.returncode == 0, result.stderr
    before = calls[: calls.index("apply --kustomize . --prune")]
    assert any(claim in call and "last-applied-configuration-" in call for call in before)


@pytest.mark.parametrize("outcome", ["echo persistentvolumeclaim/cute-backups", "exit 1"])
def test_an_update_warns_if_it_cannot_separate_the_claims(tmp_path: Path, outcome: str) -> None:
    result, calls = manage(tmp_path, "kubernetes", "update", WHEN_SEPARATED=outcome)
    assert "apply --kustomize ." in calls
    assert "warning:" in result.stderr
    assert "# - components/separate-claims" in (tmp_path / "copy/kustomization.yaml").read_text()


@pytest.mark.parametrize(
    ("platform", "check"),
    [("docker", "exit 1"), ("kubernetes", "exit 1"), ("kubernetes", "echo 2026-01-01T00:00:00Z")],
)
def test_a_restore_stops_no_node_if_its_verified_copy_is_gone(
    tmp_path: Path, platform: str, check: str
) -> None:
    result, calls = manage(tmp_path, platform, "restore", "/b", typed="yes\n", SPARE_CHECK=check)
    assert result.returncode != 0
    assert not any("--stop" in call or "--replicas" in call for call in calls)


def test_a_declined_restore_removes_only_its_own_folder(tmp_path: Path) -> None:
    removals = []
    for folder in (tmp_path / "first", tmp_path / "second"):
        folder.mkdir()
        _, calls = manage(folder, "docker", "restore", "/backups")
        removals += [call for call in calls if "-rf" in call]
    assert len(removals) == len(set(removals)) == 2


@pytest.mark.parametrize("command", ["import", "produce", "ship", "read"])
def test_only_commands_that_append_get_standard_input(tmp_path: Path, command: str) -> None:
    _, calls = manage(tmp_path, "kubernetes", "cute", "--json", command, "orders")
    assert ("--stdin" in calls[0]) == (command != "read")


def test_produce_with_a_value_leaves_the_input_of_a_loop_alone(tmp_path: Path) -> None:
    _, calls = manage(tmp_path, "kubernetes", "cute", "produce", "orders", "--value", "a pear")
    assert "--stdin" not in calls[0]


def test_can_update_warns_of_a_node_that_would_not_start_again(tmp_path: Path) -> None:
    finding = "cute-1 keeps its old certificate, and must not be restarted: tls_cert: …"
    report = f"attention\n- there is no backup\n- {finding}"
    result, _ = manage(tmp_path, "kubernetes", "can-update", REPORT=report)
    assert (result.returncode, result.stderr) == (0, f"warning: {finding}\n")


@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("./manage.sh cute tail orders", "--stdin --tty"),
        ("./manage.sh cute --server URL --ca=FILE read import", "--stdin --tty"),
        ("./manage.sh cute tail orders </dev/null", ""),
        ("./manage.sh cute tail orders | cat", ""),
        ("./manage.sh cute tail orders 2>/dev/null", ""),
        ("set -m; ./manage.sh cute tail orders & wait $!", ""),
        ("./manage.sh cute stream rm tail", ""),
        ("./manage.sh cute import tail", "--stdin"),
    ],
)
def test_only_a_command_that_never_prompts_gets_a_terminal_and_only_if_it_owns_one(
    tmp_path: Path, line: str, options: str
) -> None:
    require_programs("ps", "setsid")
    (tmp_path / "kubectl").write_text(PROGRAM)
    (tmp_path / "kubectl").chmod(0o755)
    calls = tmp_path / "calls"
    outer, inner = pty.openpty()
    with open(outer, "rb"), open(inner, "rb") as terminal:
        subprocess.run(
            ["setsid", "--ctty", "--wait", "bash", "-c", line],
            cwd=ROOT / "deploy/kubernetes",
            env={"PATH": f"{tmp_path}:{os.environ['PATH']}", "CALLS": str(calls)},
            stdin=terminal,
            stdout=terminal,
            stderr=terminal,
            timeout=DEADLINE_S,
            check=True,
        )
    assert calls.read_text().partition("statefulset/cute")[0].split() == ["exec", *options.split()]
