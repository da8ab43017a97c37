"""The Kubernetes manifests, with each pod's own command, user, environment, mounts and probes.

No container engine runs here. An equivalent container runs in its own network namespace.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from cute_logger.testing.cluster import CUTE
from support import netns
from support.machines import ROOT, Machine
from support.pods import environment_of, image_environment, probe
from support.waiting import until

MANIFESTS = ROOT / "deploy/kubernetes"
PODS = ("cute-0", "cute-1", "cute-2")
START_S = 120


def pod_spec() -> dict[str, Any]:
    """Return the pod specification from the manifests."""
    template = yaml.safe_load((MANIFESTS / "nodes.yaml").read_text())["spec"]["template"]
    spec: dict[str, Any] = template["spec"]
    return spec


@pytest.fixture
def pods(tmp_path: Path, product: Path) -> Iterator[dict[str, str]]:
    """Start the pods, and yield each pod's address."""
    reason = netns.why_not()
    if reason is not None:
        pytest.skip(reason)
    spec = pod_spec()
    (container,) = spec["containers"]
    user = spec["securityContext"]["runAsUser"]
    secrets = tmp_path / "secrets"
    secrets.mkdir()
    certificates = tmp_path / "certificates"
    # Only the short names, as in an installation of 0.8.0.
    nodes = [f"--node={pod}={pod}.cute-nodes,cute" for pod in PODS]
    subprocess.run([*CUTE, "certs", "init", str(certificates), *nodes], check=True)
    (secrets / "root-token").write_text("7" * 64)
    with ExitStack() as stack:
        network = stack.enter_context(closing(netns.Network(PODS)))
        names = "".join(f"{host} {pod}.cute-nodes {pod}\n" for pod, host in network.hosts.items())
        for pod in PODS:
            disk, data = tmp_path / pod, tmp_path / f"{pod}-data"
            disk.mkdir()
            data.mkdir()
            for place in (data, secrets, certificates, *certificates.iterdir()):
                shutil.chown(place, user, user)
            machine = Machine(disk, product, network.file(pod))
            stack.callback(machine.remove)
            machine.build()
            (machine.root / "etc/hosts").write_text(f"127.0.0.1 localhost\n{names}")
            places = {"data": data, "secrets": secrets, "certificates": certificates}
            machine.start_container(
                ["/opt/cute/bin/cute", "node"],
                user=user,
                environment=image_environment() | environment_of(container, pod, "default"),
                mounts={
                    places[each["name"]]: each["mountPath"]
                    for each in container["volumeMounts"]
                    if each["name"] != "tmp"  # each machine has one
                },
            )
        with network.entered():
            yield network.hosts


async def test_three_pods_become_ready(pods: dict[str, str]) -> None:
    (container,) = pod_spec()["containers"]
    for host in pods.values():
        for name in ("startupProbe", "livenessProbe", "readinessProbe"):
            await until(
                lambda h=host, n=name: probe(container, n, h) == 200, f"{name} {host}", START_S
            )
