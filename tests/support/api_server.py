"""A Kubernetes API server on loopback. It has no controllers, so no pod ever runs."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from cute_logger.commands.certs.authority import Authority, write_files

from .ports import free_ports
from .waiting import until_blocking

PROGRAMS: Final = ("etcd", "kube-apiserver", "kubectl")
START_S: Final = 180


@contextmanager
def api_server(folder: Path) -> Iterator[Path]:
    """Run the server, and yield kubectl's settings for it."""
    port, etcd_port, peer_port = free_ports(3)
    config = write_credentials(folder, "127.0.0.1", port, secrets.token_hex(), "default")
    etcd = f"http://127.0.0.1:{etcd_port}"
    commands = (
        f"""etcd --unsafe-no-fsync --listen-client-urls {etcd} --advertise-client-urls {etcd}
        --listen-peer-urls http://127.0.0.1:{peer_port}""",
        f"""kube-apiserver --etcd-servers {etcd} --bind-address 127.0.0.1 --secure-port {port}
        --advertise-address 127.0.0.1 --endpoint-reconciler-type none
        --tls-cert-file api.pem --tls-private-key-file api-key.pem --token-auth-file tokens
        --service-account-key-file api.pem --service-account-signing-key-file api-key.pem
        --service-account-issuer test --disable-admission-plugins StorageObjectInUseProtection""",
    )
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("wb"))
        for command in commands:
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=folder, stderr=log))
            stack.callback(process.kill)
        probe = ["kubectl", "--kubeconfig", str(config), "get", "--raw", "/readyz"]
        until_blocking(lambda: subprocess.run(probe, capture_output=True).returncode == 0, START_S)
        yield config


def write_credentials(folder: Path, host: str, port: int, token: str, namespace: str) -> Path:
    """Write the server's certificate and tokens, and return the path of kubectl's settings."""
    authority = Authority.new()
    write_files(folder, authority.files | authority.issue_certificate("api", [host], 1))
    cluster = {"server": f"https://{host}:{port}", "certificate-authority": "ca.pem"}
    context = {"cluster": "test", "user": "test", "namespace": namespace}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": context}],
        "current-context": "test",
    }
    (folder / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    (folder / "config").write_text(json.dumps(config))
    return folder / "config"
