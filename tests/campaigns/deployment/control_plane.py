"""The real control plane of Kubernetes, from the programs on the path."""

from __future__ import annotations

import secrets
import ssl
import subprocess
from pathlib import Path
from typing import Any, Final

import httpx

from support.api_server import write_credentials

from .network import HOST, SERVICES
from .terminal import NICE, in_background, wait_for

PROGRAMS: Final = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "coredns")
NAMESPACE: Final = "logs"
_PORT: Final = 6443
_URL: Final = f"https://{HOST}:{_PORT}"
_COREFILE: Final = """\
. {
    kubernetes cluster.local {
        kubeconfig %(config)s test
        ttl %(cache_s)d
    }
    cache %(cache_s)d
}
"""


class ControlPlane:
    def __init__(self, home: Path, feature_gates: str, dns_cache_s: int) -> None:
        """Start the programs, and write kubectl's settings into `home`."""
        self._folder = home / ".kube"
        self._folder.mkdir()
        self._token = secrets.token_hex()
        self._write_files(dns_cache_s)
        tls = ssl.create_default_context(cafile=self._folder / "ca.pem")
        self._client = httpx.Client(base_url=_URL, verify=tls, timeout=120)
        gates = f"--feature-gates={feature_gates}"
        self._start("etcd --data-dir etcd --unsafe-no-fsync")
        self._start(f"""
            kube-apiserver {gates} --etcd-servers http://127.0.0.1:2379 --advertise-address {HOST}
            --tls-cert-file api.pem --tls-private-key-file api-key.pem --token-auth-file tokens
            --service-account-key-file api.pem --service-account-signing-key-file api-key.pem
            --service-account-issuer {_URL} --service-cluster-ip-range {SERVICES}
            --disable-admission-plugins TaintNodesByCondition
        """)
        wait_for(self._is_ready, "the API server")
        shared = f"{gates} --kubeconfig config --leader-elect=false --secure-port 0"
        # The machines send no heartbeats.
        self._start(f"kube-controller-manager {shared} --controllers *,-node-lifecycle-controller")
        self._start(f"kube-scheduler {shared}")
        self._start("coredns")
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        wait_for(lambda: self.objects("serviceaccounts"), "the controllers")

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Raises httpx.HTTPError, also for an error's status."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": f"application/{kind}"}
        response = self._client.request(method, path, json=body, headers=headers)
        return response.raise_for_status().json()

    def objects(self, kind: str, group: str = "api/v1") -> dict[str, Any]:
        """Return the namespace's objects of this kind, by name."""
        items = self.call("GET", f"{group}/namespaces/{NAMESPACE}/{kind}")["items"]
        return {item["metadata"]["name"]: item for item in items}

    def _is_ready(self) -> bool:
        try:
            return bool(self.call("GET", "api/v1/namespaces/default/services/kubernetes"))
        except httpx.HTTPError:
            return False

    def _write_files(self, dns_cache_s: int) -> None:
        write_credentials(self._folder, HOST, _PORT, self._token, NAMESPACE)
        corefile = _COREFILE % {"config": self._folder / "config", "cache_s": dns_cache_s}
        (self._folder / "Corefile").write_text(corefile)

    def _start(self, command: str) -> None:
        words = command.split()

        def run() -> None:
            with (self._folder / f"{words[0]}.log").open("wb") as log:
                subprocess.run(
                    [*NICE, *words], cwd=self._folder, stdout=log, stderr=log, check=True
                )

        in_background(run)
