"""When a restore on Kubernetes waits, continues or refuses. kubectl and the clock are scripted."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from support.machines import ROOT

# Each Job waits in a subshell, so `WAITED_S` is the age of the current one.
CLOCK = "sleep() { SECONDS=$((SECONDS + 200)); export WAITED_S=$((WAITED_S + 200)); }"
KUBECTL = """#!/bin/sh
echo "$*" >> calls
case "$*" in
$FAILING) exit 1 ;;
patch*jsonpath*) cat > /dev/null ;;
create*metadata.name}) cat > /dev/null; echo spare ;;
"create --filename - --output name") cat > /dev/null; echo >> jobs; echo "job/$(wc -l < jobs)" ;;
*"--filename -"*) cat ;;
"get job/"$LATE_JOBS*) [ "$WAITED_S" -lt "$DELAY_S" ] || echo Complete ;;
"get job/"*) echo Complete ;;
"get pods"*status.phase*) echo "Pending/$MACHINE" ;;
"get pods"*message*) echo "$REASON" ;;
"get pods"*metadata.name*) echo cute-0 cute-1 cute-2 ;;
"get pods"*) echo "$NODE_MACHINES" ;;
"get statefulset"*nodeSelector*) echo "nodeSelector: $NODE_SELECTOR" ;;
"get cronjob"*nodeSelector*) echo "nodeSelector: $BACKUP_SELECTOR" ;;
*podAntiAffinity*) echo kubernetes.io/hostname ;;
*CUTE_CLUSTER*) echo cute-0=a,cute-1=b,cute-2=c ;;
*metadata.namespace*) echo logs ;;
"get pv "*) echo "$VOLUMES" ;;
"get pvc"*annotations}) echo "$ANNOTATIONS" ;;
"get pvc"*selected-node*) echo m0 ;;
esac
"""
NEVER = "99999"
POOL = '{"pool":"logs"}'


class Restore(NamedTuple):
    has_succeeded: bool
    output: str
    calls: str


def volume(claim: str | None, machines: str, policy: str = "Delete") -> str:
    rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": machines.split()}
    terms = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
    affinity = json.dumps(terms, separators=(",", ":"))
    use = f"logs/{claim}|Bound" if claim else "/|Available"
    return f"|{use}|{policy}|{affinity}|provisioner|20Gi\n"


def volumes(spare_on: str, policy: str = "Delete") -> str:
    old = "".join(volume(f"data-cute-{number}", f"m{number}", policy) for number in range(3))
    return old + volume("spare", spare_on, policy)


def restore(folder: Path, **settings: str) -> Restore:
    """Run a confirmed restore. The Jobs whose numbers match LATE_JOBS start after DELAY_S."""
    (folder / "kubectl").write_text(KUBECTL)
    (folder / "kubectl").chmod(0o755)
    (folder / "clock").write_text(CLOCK)
    for name in ("manage.sh", "restore.yaml", "scripts"):
        (folder / name).symlink_to(ROOT / "deploy/kubernetes" / name)
    defaults = {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "BASH_ENV": str(folder / "clock"),
        "WAITED_S": "0",
        "LATE_JOBS": "none",
        "DELAY_S": "900",
        "ANNOTATIONS": "volume.kubernetes.io/selected-node",
        "VOLUMES": volumes(spare_on="m0"),
        "NODE_MACHINES": "m0 m1 m2",
    }
    result = subprocess.run(
        [folder / "manage.sh", "restore", "/backups"],
        env=defaults | settings,
        input="yes\n",
        capture_output=True,
        text=True,
    )
    calls = (folder / "calls").read_text()
    return Restore(result.returncode == 0, result.stdout + result.stderr, calls)


SUCCESSES = {
    "slow autoscaler": {"LATE_JOBS": "?"},
    "slow provisioner": {"LATE_JOBS": "[134]", "VOLUMES": volumes(spare_on="m3")},
    "slow attachment": {"LATE_JOBS": "?", "MACHINE": "m3", "VOLUMES": volumes(spare_on="m3")},
    "unreadable pods": {"LATE_JOBS": "2", "FAILING": "get pods*", "VOLUMES": volumes("m3")},
    "unreadable CronJob": {"FAILING": "get cronjob*"},
    "failing watch": {"FAILING": "wait *"},
    "full machines": {"LATE_JOBS": "2", "REASON": "3 Too many pods", "WAIT_S": "400"},
    "full machines, and old volumes of another class": {
        "LATE_JOBS": "2",
        "REASON": "3 Too many pods",
        "WAIT_S": "400",
        "VOLUMES": "old" + volume("data-cute-0", "m0") + volume("spare", "m0") + volume(None, "m0"),
    },
    "backups elsewhere": {
        "LATE_JOBS": "1",
        "DELAY_S": NEVER,
        "NODE_SELECTOR": POOL,
        "BACKUP_SELECTOR": POOL,
    },
    "shared static volumes": {
        "ANNOTATIONS": "",
        "VOLUMES": volume("spare", "m0 m1 m2") + 2 * volume(None, "m0 m1 m2"),
    },
}
REFUSALS = {
    "spare on another machine": {"LATE_JOBS": "2", "VOLUMES": volumes(spare_on="m3")},
    "no room beside retained volumes": {"LATE_JOBS": "3", "VOLUMES": volumes("m0", "Retain")},
    "cordoned machines": {"LATE_JOBS": "[23]", "REASON": "3 node(s) were unschedulable"},
    "machines too full for the nodes": {
        "LATE_JOBS": "[23]",
        "REASON": "3 Too many pods",
        "NODE_MACHINES": "m1",
    },
    "full machines, and the spare elsewhere": {
        "LATE_JOBS": "2",
        "REASON": "3 Insufficient cpu",
        "VOLUMES": volumes(spare_on="m3") + volume(None, "m3"),
    },
    "full machines, and the spare beside a leftover volume": {
        "LATE_JOBS": "2",
        "REASON": "3 Insufficient cpu",
        "VOLUMES": volumes(spare_on="m3") + volume("data-cute-3", "m3"),
    },
    "static volumes of one machine": {
        "ANNOTATIONS": "",
        "VOLUMES": volume("spare", "m0") + 3 * volume(None, "m0"),
    },
}


@pytest.mark.parametrize("case", SUCCESSES)
def test_a_possible_restore_starts_all_nodes(tmp_path: Path, case: str) -> None:
    result = restore(tmp_path, **SUCCESSES[case])
    assert result.has_succeeded, result.output
    assert "--replicas 3" in result.calls


@pytest.mark.parametrize("case", REFUSALS)
def test_an_impossible_restore_stops_no_node(tmp_path: Path, case: str) -> None:
    result = restore(tmp_path, DELAY_S=NEVER, WAIT_S="400", **REFUSALS[case])
    assert not result.has_succeeded
    assert "nothing was changed, because" in result.output
    assert "--replicas" not in result.calls


@pytest.mark.parametrize(("third", "is_proven"), [("m2", True), ("m3", False)])
def test_static_volumes_on_unused_machines_get_a_warning(
    tmp_path: Path, third: str, is_proven: bool
) -> None:
    free = "".join(volume(None, machine) for machine in ("m0", "m1", third))
    result = restore(tmp_path, ANNOTATIONS="", VOLUMES=volumes("m0", "Retain") + free)
    assert result.has_succeeded, result.output
    assert ("where no node runs now" not in result.output) == is_proven


@pytest.mark.parametrize("failing", ["", "get pv *"])
def test_storage_needs_room_for_only_one_more_volume(tmp_path: Path, failing: str) -> None:
    result = restore(tmp_path, FAILING=failing)
    assert result.has_succeeded, result.output
    before, _ = result.calls.split("--replicas 0")
    assert before.count("jsonpath={.metadata.name}") == 1
