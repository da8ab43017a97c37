"""The steps that are particular to Helm.

The namespace has a quota, the machines are tainted, volumes are local, and each step begins with
a new clone.
"""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Final

from support.machines import ROOT

from .containers import scratch
from .control_plane import NAMESPACE
from .kubernetes import PODS, ROLLOUT, Kubernetes
from .life import shorten_certificates
from .terminal import wait_for

PLACEMENT: Final = {
    "nodeSelector": {"pool": "logs"},
    "tolerations": [{"key": "pool", "operator": "Exists"}],
}
QUOTA: Final = "requests.cpu=4,requests.memory=6Gi,limits.memory=10Gi"


class Helm(Kubernetes):
    page = "helm.md"
    shared_page = "kubernetes.md"
    has_local_volumes = True
    certificate_count = 3
    apply = "helm upgrade cute ../helm --reset-then-reuse-values"
    start_again = "helm install cute ../helm --values ~/cute-values.yaml --wait; helm test cute"

    def install(self) -> None:
        self.terminal.check_out(ROOT)
        self.terminal.run("kubectl label nodes --all pool=logs")
        self.terminal.run("kubectl taint nodes --all pool=logs:NoSchedule")
        self.terminal.run(f"kubectl create quota team --hard {QUOTA}")
        wait_for(lambda: self._api.objects("resourcequotas")["team"]["status"], "the quota")
        values = self.folder / "placement.json"
        values.write_text(json.dumps(PLACEMENT))
        (commands,) = self.terminal.blocks("Install")
        self.terminal.run(commands.replace("helm install", f"helm install --values {values}"))

    def take_step(self, name: str) -> None:
        self.terminal.clone_again()
        super().take_step(name)

    def with_setting(self, command: str, key: str, value: str) -> str:
        return f"{command.rstrip()} --set settings.{key}={value}"

    def undo_setting(self, key: str) -> None:
        self.terminal.run("helm rollback cute")

    def enable_monitoring(self) -> None:
        self.terminal.follow("Shared procedures")
        (commands,) = self.terminal.blocks("Prometheus Operator")
        create_secret, _ = commands.split("./manage.sh enable")
        self.terminal.run(f"{create_secret}{self.apply} --set monitoring.enabled=true")

    def enable_cert_manager(self) -> None:
        self.terminal.run(f"{self.apply} --set certManager.enabled=true; {ROLLOUT}")

    def copy_ca(self, folder: Path) -> None:
        (folder / "ca.pem").write_bytes(self.secret("cute-ca", "tls.crt"))
        (folder / "ca-key.pem").write_bytes(self.secret("cute-ca", "tls.key"))

    def install_short_certificates(self) -> None:
        folder = scratch(self.folder, "short")
        self.copy_ca(folder)
        paths = [folder / f"{pod}.pem" for pod in PODS]
        for path in paths:
            path.write_bytes(self.secret("cute-certificates", path.name))
        shorten_certificates(paths, folder / "ca-key.pem")
        data = {path.name: base64.b64encode(path.read_bytes()).decode() for path in paths}
        secret = f"api/v1/namespaces/{NAMESPACE}/secrets/cute-certificates"
        self._api.call("PATCH", secret, {"data": data})

    def start_archiver(self) -> None:
        self.terminal.run(f"{self.apply} --set archive.enabled=true,history.enabled=true --wait")

    def connect(self) -> None:
        self.terminal.follow("Shared procedures")
        super().connect()

    def grow(self) -> None:
        """Afterwards, neither an upgrade nor a rollback may return to three pods."""
        with_three = self._revision()
        super().grow()
        with_five = self._revision()
        for command in (f"{self.apply} --set nodes=3", f"helm rollback cute {with_three}"):
            assert "cute-check" in self._refusal(command)
            assert "no pod: cute-3, cute-4" in self.terminal.run("kubectl logs job/cute-check")
            statefulset = self._api.objects("statefulsets", "apis/apps/v1")["cute"]
            assert statefulset["spec"]["replicas"] == 5
        self.terminal.run(f"helm rollback cute {with_five}")

    def reboot(self) -> None:
        """An upgrade and a rollback pass while no node responds, unless they delete backups."""
        self._power_off(*PODS)
        self.terminal.run(f"{self.apply} --set backup.suspend=true; helm rollback cute")
        shorten = f"{self.apply} --set backup.keep=7d"
        assert "cute-check" in self._refusal(shorten)
        assert "from 30d to 7d" in self.terminal.run("kubectl logs job/cute-check")
        self.terminal.run(f"./manage.sh allow-shorter-keep; {shorten}")
        self._power_on()

    def _revision(self) -> int:
        return int(json.loads(self.terminal.run("helm status cute --output json"))["version"])
