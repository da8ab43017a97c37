"""The steps that are particular to Kubernetes."""

from __future__ import annotations

import shlex
import shutil
import time
from importlib.metadata import version
from pathlib import Path

from support.machines import ROOT

from .containers import Container
from .control_plane import NAMESPACE, ControlPlane
from .kubelet import MACHINES, Kubelet, etc_folder
from .life import Deployment, shorten_certificates
from .terminal import blocks_of, in_background, wait_for

PODS = ("cute-0", "cute-1", "cute-2")
ROLLOUT = "kubectl rollout status statefulset/cute"


class Kubernetes(Deployment):
    page = "kubernetes.md"
    cute = "./manage.sh cute"
    cute_with_backups = "./manage.sh job"
    start_again = f"kubectl apply --kustomize .; {ROLLOUT}"

    def __init__(
        self, folder: Path, *, has_gate: bool, dns_cache_s: int, schemas: Path | None
    ) -> None:
        super().__init__(folder)
        self._has_gate = has_gate
        self._schemas = schemas
        self._api = ControlPlane(folder, f"MaxUnavailableStatefulSet={has_gate}", dns_cache_s)
        self._images = {f"cute-logger:{version('cute-logger-cluster')}": ROOT}
        self._kubelet = Kubelet(self._api, self.network, folder, self._images)
        self._secrets = self.terminal.clone / "deploy/kubernetes/secrets"
        self._has_full_names = True
        real = f'[[ $1 =~ ^(exec|logs|port-forward)$ ]] || exec {shutil.which("kubectl")} "$@"'
        self.terminal.add_program("kubectl", self._kubelet.kubectl, real)

    def nodes(self) -> list[Container]:
        return [self._kubelet.pods[name].container for name in PODS]

    def application(self, token: str) -> Container:
        """Return a pod in another namespace, if the installation allows that."""
        etc = etc_folder(
            self.folder / "applications", "shop" if self._has_full_names else NAMESPACE
        )
        shutil.copy(self._secrets / "ca.pem", etc)
        server = (
            f"https://cute.{NAMESPACE}.svc:8101" if self._has_full_names else "https://cute:8101"
        )
        environment = {"CUTE_SERVER": server, "CUTE_CA": "/etc/ca.pem", "CUTE_TOKEN": token}
        return Container(
            ROOT, self.network.attach(), etc / "log", environment, [(etc, "/etc", True)]
        )

    def backups(self) -> Path:
        metadata = self._api.objects("persistentvolumeclaims")["cute-backups"]["metadata"]
        assert "deletionTimestamp" not in metadata
        return Path(self.folder, "volumes", metadata["uid"])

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

    def install_release(self, checkout: Path) -> None:
        self._images["cute-logger:latest"] = checkout
        self._has_full_names = False
        self.terminal.check_out(checkout)
        (commands,) = blocks_of(checkout / "deploy/containers.md", "Kubernetes")
        self.terminal.run(f"cd ../..\n{commands}{ROLLOUT}")

    def upgrade(self) -> None:
        """Take the new files with the command of 0.8.0 and pruning, and then by the manual."""
        backups = self.backups()
        self._images["cute-logger:latest"] = ROOT
        self.terminal.check_out(ROOT)
        self.terminal.run(f"kubectl apply --kustomize . --prune --all; {ROLLOUT}")
        assert all(node.image == ROOT for node in self.nodes())
        self.terminal.run("./manage.sh update --prune --all")
        assert self.backups() == backups
        self._check_deletion_keeps_claims()

    def adopt_options(self) -> None:
        backups = self.backups()
        self.terminal.follow("Options for an older installation")
        self.terminal.run("kubectl apply --kustomize . --prune --all")
        assert self.backups() == backups
        self._has_full_names = True

    def connect(self) -> None:
        super().connect()
        result = self.application(self.root_token()).run(["cute", "stream", "ls"])
        assert "ledger" in result.stdout, result.stderr
        forwarded = "cute --server https://localhost:8101 --ca secrets/ca.pem"
        doctor = f"{forwarded} --token-file secrets/root-token doctor"
        wait_for(lambda: self._finds_no_fault(doctor), doctor)

    def reboot(self) -> None:
        self._power_off(*PODS)
        self._power_on()

    def update(self) -> None:
        before = self.nodes()
        self._change_setting("FIRST")
        self.terminal.follow("Update")
        assert not any(node.is_running for node in before)

    def update_while_down(self) -> None:
        """The manual's command refuses. A plain `apply` waits, at least for a while."""
        _, *others = self.nodes()
        self._power_off("cute-0")
        self._change_setting("SECOND")
        assert "nothing was applied" in self.terminal.attempt("WAIT_S=0 ./manage.sh update").stderr
        self.terminal.run("kubectl apply --kustomize .")
        time.sleep(60 if self._has_gate else 8)
        assert all(node.is_running for node in others)
        self._power_on()

    def restore_everything(self) -> None:
        claims = self._api.objects("persistentvolumeclaims").keys()
        super().restore_everything()
        assert self._api.objects("persistentvolumeclaims").keys() == claims

    def uninstall(self) -> None:
        self._check_deletion_keeps_claims()
        super().uninstall()

    def _check_deletion_keeps_claims(self) -> None:
        deleted = self.terminal.run("kubectl delete --kustomize . --dry-run=server")
        assert "statefulset" in deleted
        assert "persistentvolumeclaim" not in deleted

    def components(self) -> None:
        """Apply other projects' objects, which the API server checks against their schemas."""
        self.terminal.run(f"kubectl create --filename {shlex.quote(str(self._schemas))}")
        self.terminal.run("kubectl wait --for condition=Established crd --all")
        self.terminal.follow("Prometheus Operator")
        token = "$(kubectl get secret cute-metrics -o 'jsonpath={.data.token}' | base64 -d)"
        metrics = self.terminal.run(
            f'curl -fsS --cacert secrets/ca.pem -H "Authorization: Bearer {token}"'
            f" --resolve cute:8101:{self.nodes()[0].address} https://cute:8101/metrics"
            " | grep ^cute_ready"
        )
        assert metrics.split()[-1] in ("1", "1.0")
        in_background(self._issue_certificates)
        self.terminal.follow("cert-manager")
        self.connect()

    def _issue_certificates(self) -> None:
        """Stand in for cert-manager."""
        query = ("certificates", "apis/cert-manager.io/v1")
        wait_for(lambda: len(self._api.objects(*query)) == len(MACHINES), "the certificates")
        self.terminal.run("mkdir issued; cp secrets/ca*.pem issued")
        for certificate in self._api.objects(*query).values():
            spec = certificate["spec"]
            node = spec["uris"][0].removeprefix("cute:node:")
            self.terminal.run(
                f"cute certs init issued --node {node}={','.join(spec['dnsNames'])}\n"
                f"kubectl create secret tls {spec['secretName']}"
                f" --cert issued/{node}.pem --key issued/{node}-key.pem"
            )

    def _power_off(self, *names: str) -> None:
        self._kubelet.powered_off.update(names)
        containers = [self._kubelet.pods[name].container for name in names]
        wait_for(lambda: not any(container.address for container in containers), "the pods' end")

    def _power_on(self) -> None:
        self._kubelet.powered_off.clear()
        self.wait_for_voters(3)
        self.terminal.run(ROLLOUT)

    def _change_setting(self, name: str) -> None:
        line = f"            - {{ name: {name}, value: changed }}"
        self.terminal.run(rf"sed -i '/ env:$/a\{line}' nodes.yaml")
