"""The steps that are particular to an installation with Kustomize."""

from __future__ import annotations

import shutil
from pathlib import Path

from support.machines import ROOT

from .kubelet import MACHINES
from .kubernetes import ROLLOUT, Kubernetes
from .life import shorten_certificates
from .terminal import blocks_of


class Kustomize(Kubernetes):
    page = "kustomize.md"
    shared_page = "kubernetes.md"
    certificate_count = 5
    apply = "./manage.sh check; kubectl apply --kustomize ."
    start_again = f"{apply}; {ROLLOUT}"

    @property
    def _secrets(self) -> Path:
        return self.terminal.clone / "deploy/kubernetes/secrets"

    def with_setting(self, command: str, key: str, value: str) -> str:
        line = f'            - {{ name: CUTE_{key.upper()}, value: "{value}" }}'
        return rf"sed -i '/ env:$/a\{line}' nodes.yaml; {command}"

    def undo_setting(self, key: str) -> None:
        self.terminal.run(f"sed -i /CUTE_{key.upper()}/d nodes.yaml; {self.apply}")

    def enable_monitoring(self) -> None:
        self.terminal.follow("Prometheus Operator")

    def enable_cert_manager(self) -> None:
        self.terminal.follow("cert-manager")

    def copy_ca(self, folder: Path) -> None:
        for name in ("ca.pem", "ca-key.pem"):
            shutil.copy(self._secrets / name, folder)

    def install_short_certificates(self) -> None:
        shorten_certificates([*self._secrets.glob("cute-?.pem")], self._secrets / "ca-key.pem")
        self.terminal.run("kubectl apply --kustomize .")

    def start_archiver(self) -> None:
        self.terminal.run("./manage.sh enable archive history")
        self.terminal.follow("Update")

    def install_trial(self) -> None:
        self.terminal.check_out(ROOT)
        self.terminal.run(f"kubectl delete nodes {' '.join(MACHINES[1:])}")
        _, commands = blocks_of(ROOT / "deploy/containers.md", "Kubernetes")
        self.terminal.run(f"cd ../..\n{commands}")

    def upgrade(self) -> None:
        """Take the new files with the options of the previous release, and with pruning."""
        backups = self.backups()
        self.terminal.check_out(ROOT)
        self.terminal.run("./manage.sh enable version-tag full-names separate-claims")
        self.terminal.run("./manage.sh update --prune --all")
        assert all(node.image == ROOT for node in self.nodes())
        assert self.backups() == backups
        cronjobs = self.terminal.run("kubectl get cronjobs --output json")
        assert "limits" not in cronjobs
        assert "activeDeadlineSeconds" not in cronjobs
        self._check_deletion_keeps_claims()

    def adopt_options(self) -> None:
        backups = self.backups()
        self.terminal.follow("Options for an older installation")
        self.terminal.run("kubectl apply --kustomize . --prune --all")
        assert self.backups() == backups

    def renew(self) -> None:
        (renew,) = self.terminal.blocks("Renew certificates")
        self.terminal.run("mv secrets elsewhere")
        assert "locked out" in self._refusal(renew)
        self.terminal.run("mv -T elsewhere secrets")
        super().renew()

    def grow(self) -> None:
        super().grow()
        self.terminal.run("./manage.sh disable five-nodes")
        assert "cute-3 is a member" in self._refusal("./manage.sh update")
        self.terminal.run("./manage.sh enable five-nodes")

    def enlarge(self) -> None:
        patch = "spec: {resources: {requests: {storage: 40Gi}}}"
        self.terminal.run(f"kubectl patch pvc data-cute-0 data-cute-1 data-cute-2 -p '{patch}'")
        self.terminal.run("sed -i s/20Gi/40Gi/ nodes.yaml")
        super().enlarge()

    def uninstall(self) -> None:
        self._check_deletion_keeps_claims()
        super().uninstall()

    def _check_deletion_keeps_claims(self) -> None:
        deleted = self.terminal.run("kubectl delete --kustomize . --dry-run=server")
        assert "statefulset" in deleted
        assert "persistentvolumeclaim" not in deleted
