"""The steps that are particular to Helm.

The namespace has a quota, the machines are tainted, volumes are local, and each step begins with
a new clone.
"""

from __future__ import annotations

import base64
import json
import re
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Final

from support.machines import ROOT

from .bucket import serve_bucket
from .containers import scratch
from .control_plane import NAMESPACE
from .kubernetes import KUBERNETES_STEPS, PODS, ROLLOUT, Kubernetes
from .life import shorten_certificates
from .terminal import wait_for

HELM_STEPS: Final = (*KUBERNETES_STEPS, "stuck_job", "replace_secret", "restore_from_bucket")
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

    def run_installation(self, commands: str) -> None:
        self.terminal.run("kubectl label nodes --all pool=logs")
        self.terminal.run("kubectl taint nodes --all pool=logs:NoSchedule")
        self.terminal.run(f"kubectl create quota team --hard {QUOTA}")
        wait_for(lambda: self._api.objects("resourcequotas")["team"]["status"], "the quota")
        values = self.folder / "placement.json"
        values.write_text(json.dumps(PLACEMENT))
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

    def upgrade(self) -> None:
        """Reuse the previous chart's values, which lack the new defaults."""
        (update,) = self.terminal.blocks("Update")
        self.terminal.run(update.replace("--reset-then-reuse-values", "--reuse-values"))
        assert all(node.image == ROOT for node in self.nodes())
        assert "cute" in self._api.objects("networkpolicies", "apis/networking.k8s.io/v1")
        cronjob = self._api.objects("cronjobs", "apis/batch/v1")["cute-backup"]
        assert cronjob["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] == 2 * 86400

    def roll_back(self) -> None:
        self.terminal.run("./manage.sh can-update; helm rollback cute 1 --wait --timeout 30m")
        assert not any(node.image == ROOT for node in self.nodes())
        self.terminal.run("helm test cute")

    def stuck_job(self) -> None:
        """A backup cannot start. After the repair, its deadline lets the schedule resume."""

        def reasons() -> list[str]:
            """Return why each scheduled backup has ended, or an empty text, the oldest first."""
            jobs = sorted(self._api.objects("jobs", "apis/batch/v1").items())
            return [
                job["status"].get("conditions", [{}])[-1].get("reason", "")
                for name, job in jobs
                if name.startswith("cute-backup-")
            ]

        before = self._revision()
        values = "backup.schedule=* * * * *,backup.deadlineSeconds=90"
        self.terminal.run(f"{self.apply} --set '{values},backup.claim.existingName=missing'")
        wait_for(lambda: "" in reasons(), "a scheduled Job")
        self.terminal.run(f"{self.apply} --set backup.claim.existingName=")
        wait_for(
            lambda: ("DeadlineExceeded", "CompletionsReached") in pairwise(reasons()),
            "a backup after the stuck one",
        )
        self.terminal.run(f"helm rollback cute {before}")

    def replace_secret(self) -> None:
        """Another tool empties the root token, and then replaces it. No node restarts."""
        nodes = self.nodes()
        processes = [node.process for node in nodes]
        old, new = self.root_token(), secrets.token_hex(32)

        def store(token: str) -> None:
            secret = f"api/v1/namespaces/{NAMESPACE}/secrets/cute-secrets"
            self._api.call("PATCH", secret, {"stringData": {"root-token": token}})

        def acceptances(token: str) -> list[bool]:
            command = ["env", f"CUTE_TOKEN={token}", "cute", "token", "ls"]
            return [node.execute(command).returncode == 0 for node in nodes]

        store("")
        error = "the old root tokens stay in use"
        wait_for(lambda: all(error in node.log.read_text() for node in nodes), error)
        assert all(acceptances(old))
        assert not any(acceptances(""))
        store(new)
        wait_for(lambda: all(acceptances(new)), "the new token")
        assert not any(acceptances(old))
        self.terminal.run("./manage.sh job backup create /backups")
        assert all(process.poll() is None for process in processes), "a node has restarted"

    def restore_from_bucket(self) -> None:
        """The bucket has a private CA, and is unusable without the manual's values."""
        folder = self.folder / "bucket"
        variables = serve_bucket(folder, "backups")
        secret = {"metadata": {"name": "cute-s3"}, "stringData": variables}
        self._api.call("POST", f"api/v1/namespaces/{NAMESPACE}/secrets", secret)
        back_up = "./manage.sh job backup create s3://backups/cute"
        assert "certificate" in self._refusal(back_up).lower()
        (values,) = re.findall(r"(?s)```yaml\n(.*?)```", self.terminal.page.read_text())
        (folder / "values.yaml").write_text(values)
        self.terminal.run(f"kubectl create configmap bucket-ca --from-file {folder}/ca.pem")
        (update,) = self.terminal.blocks("Update")
        options = f"--values {folder}/values.yaml --set commonLabels.team=logs"
        self.terminal.run(f"{update.rstrip()} {options}")

        old_id = self.status()["cluster_id"]
        backed_up_at = time.monotonic()
        self.terminal.run(back_up)
        processes = [node.process for node in self.nodes()]
        with ThreadPoolExecutor() as pool:
            command = "./manage.sh restore s3://backups/cute"
            restore = pool.submit(self.terminal.run, command, "yes\n")
            wait_for(
                lambda: restore.done() or all(process.poll() is not None for process in processes),
                "the end of the old nodes",
            )
            stopped_at = time.monotonic()
            restore.result()
        self.wait_for_voters(3)
        assert self.status()["cluster_id"] != old_id
        self.ledger.wait_for_writes()
        self.ledger.check(may_lose=(backed_up_at, stopped_at))

    def _revision(self) -> int:
        return int(json.loads(self.terminal.run("helm status cute --output json"))["version"])
