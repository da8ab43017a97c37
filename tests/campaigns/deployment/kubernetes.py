"""The steps on Kubernetes that are the same with Kustomize and Helm."""

from __future__ import annotations

import base64
import shlex
import shutil
import time
import tomllib
from abc import abstractmethod
from importlib.metadata import version
from pathlib import Path

from support.machines import ROOT

from .containers import Container
from .control_plane import NAMESPACE, ControlPlane
from .kubelet import Kubelet, etc_folder
from .life import STEPS, Deployment
from .terminal import blocks_of, in_background, wait_for
from .volumes import Provisioner, folder_of_claim

KUBERNETES_STEPS = (*STEPS, "repair", "enlarge")
PODS = ("cute-0", "cute-1", "cute-2")
ROLLOUT = "kubectl rollout status statefulset/cute"


class Kubernetes(Deployment):
    cute = "./manage.sh cute"
    cute_with_backups = "./manage.sh job"
    has_local_volumes = False
    certificate_count: int
    """How many certificates three nodes request from cert-manager."""
    apply: str
    """The command that applies a change without waiting for the nodes."""

    def __init__(
        self, folder: Path, *, has_gate: bool, dns_cache_s: int, schemas: Path | None
    ) -> None:
        super().__init__(folder)
        self._has_gate = has_gate
        self._schemas = schemas
        self._api = ControlPlane(folder, f"MaxUnavailableStatefulSet={has_gate}", dns_cache_s)
        self._images = {f"cute-logger:{version('cute-logger-cluster')}": ROOT}
        self._kubelet = Kubelet(self._api, self.network, folder, self._images)
        Provisioner(self._api, folder, is_local=self.has_local_volumes).start()
        real = f'[[ $1 =~ ^(exec|logs|port-forward)$ ]] || exec {shutil.which("kubectl")} "$@"'
        self.terminal.add_program("kubectl", self._kubelet.kubectl, real)

    @abstractmethod
    def with_setting(self, command: str, key: str, value: str) -> str:
        """Return a script in which the update `command` also changes a setting of the nodes."""

    @abstractmethod
    def undo_setting(self, key: str) -> None:
        """Take back the last update, which has set `key`."""

    @abstractmethod
    def enable_monitoring(self) -> None: ...

    @abstractmethod
    def enable_cert_manager(self) -> None: ...

    @abstractmethod
    def copy_ca(self, folder: Path) -> None:
        """Write ca.pem and ca-key.pem into `folder`."""

    def install(self) -> None:
        self.install_release(ROOT)

    def install_release(self, checkout: Path) -> None:
        """Install a release by its own manual."""
        project = tomllib.loads((checkout / "pyproject.toml").read_text())["project"]
        self._images[f"cute-logger:{project['version']}"] = checkout
        self.terminal.check_out(checkout)
        (commands,) = blocks_of(checkout / "deploy" / self.page, "Install")
        self.run_installation(commands)

    def run_installation(self, commands: str) -> None:
        self.terminal.run(commands)

    def secret(self, name: str, key: str) -> bytes:
        return base64.b64decode(self._api.objects("secrets")[name]["data"][key])

    def nodes(self) -> list[Container]:
        return [self._kubelet.pods[name].container for name in PODS]

    def application(self, token: str) -> Container:
        """Return a pod in another namespace."""
        etc = etc_folder(self.folder / "applications", "shop")
        (etc / "ca.pem").write_bytes(self.secret("cute-certificates", "ca.pem"))
        server = f"https://cute.{NAMESPACE}.svc:8101"
        environment = {"CUTE_SERVER": server, "CUTE_CA": "/etc/ca.pem", "CUTE_TOKEN": token}
        return Container(
            ROOT, self.network.attach(), etc / "log", environment, [(etc, "/etc", True)]
        )

    def backups(self) -> Path:
        claim = self._api.objects("persistentvolumeclaims")["cute-backups"]
        assert "deletionTimestamp" not in claim["metadata"]
        return folder_of_claim(self.folder, claim)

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
        (update,) = self.terminal.blocks("Update")
        self.terminal.run(self.with_setting(update, "cache_bytes", "20000000"))
        for node in self.nodes():
            assert node.environment["CUTE_CACHE_BYTES"] == "20000000"
        assert not any(node.is_running for node in before)

    def update_while_down(self) -> None:
        """The manual's command refuses. A plain `apply` waits, at least for a while."""
        _, *others = self.nodes()
        self._power_off("cute-0")
        (update,) = self.terminal.blocks("Update")
        assert "nothing was applied" in self._refusal(f"export WAIT_S=0\n{update}")
        self.terminal.run(self.with_setting(self.apply, "polls_max", "1000"))
        time.sleep(60 if self._has_gate else 8)
        assert all(node.is_running for node in others)
        self._power_on()

    def repair(self) -> None:
        """Take back an update whose first pod does not start."""
        *others, _ = self.nodes()
        self.terminal.run(self.with_setting(self.apply, "log_level", "loud"))

        def has_failed() -> bool:
            log = self.nodes()[2].log
            return log.exists() and "loud" in log.read_text()

        wait_for(has_failed, "the invalid setting")
        self.undo_setting("log_level")
        self.terminal.run(f"kubectl delete pod cute-2 --ignore-not-found; {ROLLOUT}")
        self.wait_for_voters(3)
        assert all(node.is_running for node in others)

    def enlarge(self) -> None:
        nodes = self.nodes()
        self.terminal.follow("Enlarge the volumes")
        self.terminal.run(ROLLOUT)
        spec = self._api.objects("statefulsets", "apis/apps/v1")["cute"]["spec"]
        claims = self._api.objects("persistentvolumeclaims")
        for claim in (*spec["volumeClaimTemplates"], *(claims[f"data-{pod}"] for pod in PODS)):
            assert claim["spec"]["resources"]["requests"]["storage"] == "40Gi"
        assert all(node.is_running for node in nodes)

    def restore_everything(self) -> None:
        claims = self._api.objects("persistentvolumeclaims").keys()
        super().restore_everything()
        assert self._api.objects("persistentvolumeclaims").keys() == claims

    def components(self) -> None:
        """Apply other projects' objects, which the API server checks against their schemas."""
        self.terminal.run(f"kubectl create --filename {shlex.quote(str(self._schemas))}")
        self.terminal.run("kubectl wait --for condition=Established crd --all")
        self.enable_monitoring()
        token = "$(kubectl get secret cute-metrics -o 'jsonpath={.data.token}' | base64 -d)"
        metrics = self.terminal.run(
            f'curl -fsS --cacert secrets/ca.pem -H "Authorization: Bearer {token}"'
            f" --resolve cute:8101:{self.nodes()[0].address} https://cute:8101/metrics"
            " | grep ^cute_ready"
        )
        assert metrics.split()[-1] in ("1", "1.0")
        in_background(self._issue_certificates)
        self.enable_cert_manager()
        self.connect()

    def _issue_certificates(self) -> None:
        """Stand in for cert-manager."""
        query = ("certificates", "apis/cert-manager.io/v1")
        wait_for(
            lambda: len(self._api.objects(*query)) == self.certificate_count, "the certificates"
        )
        folder = self.terminal.clone / "deploy/kubernetes/issued"
        folder.mkdir()
        self.copy_ca(folder)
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
