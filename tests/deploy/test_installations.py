"""`manage.sh` and the chart against a real API server, while no node responds."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from campaigns.deployment.life import shorten_certificates
from cute_logger.replication.levels import BASE_LEVEL
from support.api_server import PROGRAMS, api_server
from support.machines import ROOT
from support.manifests import pod_of
from support.skips import needs_programs

pytestmark = needs_programs("helm", *PROGRAMS)
CERTS = './manage.sh certs "$ns" cute-0 cute-1 cute-2'
INSTALL = f"{CERTS}; echo token > secrets/root-token; kubectl apply --kustomize ."
HELM_INSTALL = "./manage.sh secrets; helm install cute ../helm"
UPGRADE = "helm upgrade cute ../helm --no-hooks --reset-then-reuse-values"
CHECK = "./manage.sh check"
APPARMOR = "container.apparmor.security.beta.kubernetes.io"
FUNCTIONS = 'fail() { echo "$*" >&2; exit 1; }; for part in scripts/*; do source $part; done'


class Clone:
    """A copy of deploy/, whose commands go to a new namespace."""

    def __init__(self, folder: Path, config: Path) -> None:
        private = shutil.ignore_patterns("secrets")
        shutil.copytree(ROOT / "deploy", folder, ignore=private)
        self.folder = folder / "kubernetes"
        self.namespace = f"test-{secrets.token_hex(4)}"
        self._environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(config.parent),
            "KUBECONFIG": str(config),
            "ns": self.namespace,
        }
        self.run("kubectl create namespace $ns; kubectl config set-context test --namespace $ns")

    def run(self, script: str) -> str:
        result = self._attempt(script)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def refusal(self, script: str) -> str:
        result = self._attempt(script)
        assert result.returncode != 0, result.stdout
        return result.stderr

    def add_claim(self, name: str) -> None:
        self.run(f"{FUNCTIONS}; create_data_claim '{{name: {name}}}'")

    def job(self, function: str) -> dict[str, Any]:
        """Return the pod of the Job that `function` prints, as the API server accepts it."""
        create = "kubectl create --filename - --dry-run=server --output json"
        return pod_of(json.loads(self.run(f"{FUNCTIONS}; load_jobs; {function} | {create}")))

    def _attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self.folder,
            env=self._environment,
            capture_output=True,
            text=True,
        )


@pytest.fixture(scope="module")
def config(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with api_server(tmp_path_factory.mktemp("api")) as path:
        yield path


@pytest.fixture
def clone(tmp_path: Path, config: Path) -> Clone:
    return Clone(tmp_path / "deploy", config)


def volumes_of(pod: dict[str, Any]) -> dict[str, Any]:
    """Return the claim's name, or None, by the path of each mount."""
    claims = {volume["name"]: volume.get("persistentVolumeClaim", {}) for volume in pod["volumes"]}
    mounts = pod["containers"][0]["volumeMounts"]
    return {mount["mountPath"]: claims[mount["name"]].get("claimName") for mount in mounts}


def test_another_ca_is_refused(clone: Clone) -> None:
    clone.run(f"{INSTALL}; mv secrets own")
    assert "locked out" in clone.refusal(CERTS)
    assert not (clone.folder / "secrets").exists()
    clone.run("cute certs init secrets --node=cute-{0,1,2}=cute; cp own/root-token secrets")
    assert "locked out" in clone.refusal("./manage.sh update")
    clone.run("cp own/ca.pem secrets")
    assert "has signed" in clone.refusal(CHECK)


def test_the_ca_can_be_changed_in_steps(clone: Clone) -> None:
    clone.run(f"{INSTALL}; cute certs init next --node unused=localhost")
    for step in (
        "cat next/ca.pem secrets/ca.pem > both; mv both secrets/ca.pem; cp next/ca-key.pem secrets",
        CERTS,
        "cp next/ca.pem secrets",
    ):
        clone.run(f"{step}; {CHECK}; kubectl apply --kustomize .")


@pytest.mark.parametrize("chain", ["secrets/cute-0.pem", "secrets/cute-0.pem secrets/ca.pem"])
def test_the_old_ca_stays_until_cert_manager_has_reissued(clone: Clone, chain: str) -> None:
    clone.run(f"{INSTALL}; cute certs init next --node cute-0=cute; cat {chain} > tls.crt")
    clone.run("kubectl create secret generic cute-0-tls --from-file tls.crt")
    clone.run("cat next/ca.pem >> secrets/ca.pem; kubectl apply --kustomize .")
    clone.run('sed -i "s/[.]default/.$ns/g" components/cert-manager/certificates.yaml')
    clone.run(f"./manage.sh enable cert-manager; {CHECK}")
    assert "certificate of cute-0" in clone.refusal(f"cp next/ca.pem secrets; {CHECK}")


def test_cert_manager_gets_no_foreign_ca(clone: Clone) -> None:
    create = "kubectl create secret tls cute-ca --cert {0}/ca.pem --key {0}/ca-key.pem"
    clone.run(f"{INSTALL}; cute certs init other --node unused=localhost")
    clone.run('sed -i "s/[.]default/.$ns/g" components/cert-manager/certificates.yaml')
    clone.run(f"./manage.sh enable cert-manager; {create.format('other')}")
    assert "Secret cute-ca" in clone.refusal(CHECK)
    clone.run(f"kubectl delete secret cute-ca; {create.format('secrets')}; {CHECK}")


def test_an_outdated_folder_of_secrets_is_noticed(clone: Clone) -> None:
    clone.run(INSTALL)
    assert "root token" not in clone.run(f"echo next >> secrets/root-token; {CHECK} 2>&1")
    assert "root token" in clone.run(f"echo old > secrets/root-token; {CHECK} 2>&1")
    folder = clone.folder / "secrets"
    shorten_certificates([folder / "cute-1.pem"], folder / "ca-key.pem", life_s=-1)
    assert "cute-1.pem has expired" in clone.refusal(CHECK)
    clone.run(f"kubectl apply --kustomize .; {CHECK}")  # a repair after the expiry


def test_without_openssl_only_the_ca_is_compared(clone: Clone) -> None:
    programs = "bash cat cute dirname grep kubectl paste sed tr"
    clone.run(f"{INSTALL}; mkdir bin; ln -s $(command -v {programs}) bin")
    assert "without openssl" in clone.run(f"PATH=$PWD/bin {CHECK} 2>&1")
    assert "not kept" in clone.run(f"PATH=$PWD/bin {CERTS} 2>&1")
    clone.run("cute certs init other --node unused=localhost; cp other/ca.pem secrets")
    assert "locked out" in clone.refusal(f"PATH=$PWD/bin {CHECK}")


def test_names_of_another_namespace_are_refused_and_can_be_corrected(clone: Clone) -> None:
    clone.run(f"{INSTALL}; ns=other; {CERTS}")
    assert "cute-0.cute-nodes.other.svc" in clone.refusal(CHECK)
    assert "another namespace" in clone.refusal(f"echo other > secrets/root-token; {CERTS}")
    clone.run(f"echo token > secrets/root-token; {CERTS}; {CHECK}")
    assert "another namespace" in clone.refusal("./manage.sh update --namespace default")
    assert "cute-nodes.default" in clone.refusal(f"./manage.sh enable cert-manager; {CHECK}")
    assert "namespace shop" in clone.refusal(f"echo 'namespace: shop' >> kusto*.yaml; {CHECK}")


def test_a_renewal_keeps_all_names(clone: Clone) -> None:
    clone.run("cute certs init secrets --node cute-0=logs.example.org,192.0.2.1,2001:db8::1")
    clone.run(f"CLUSTER_DOMAIN=example.net {CERTS}; {CERTS}")
    names = clone.run("openssl x509 -in secrets/cute-0.pem -noout -text")
    assert all(name in names for name in ("example.org", "example.net", "192.0.2.1", "2001:DB8"))


def test_a_new_pod_gets_the_names_that_others_share(clone: Clone) -> None:
    clone.run("cute certs init secrets --node cute-0=first.example.org")
    clone.run(f"CLUSTER_DOMAIN=example.net {CERTS}; ./manage.sh certs $ns cute-3")
    names = clone.run("openssl x509 -in secrets/cute-3.pem -noout -text")
    assert "svc.example.net" in names
    assert "first.example.org" not in names


def test_volumes_stand_for_members_that_do_not_respond(clone: Clone) -> None:
    clone.run(f"./manage.sh enable five-nodes; {CERTS} cute-3 cute-4; {INSTALL}")
    clone.add_claim("data-cute-3")
    clone.run(f"{CHECK}; ./manage.sh disable five-nodes")
    assert "cute-3 still has" in clone.refusal(CHECK)
    clone.run(f"kubectl apply --kustomize .; {CHECK}")  # a volume that remains after shrinking


def test_commands_refuse_the_other_kind_of_installation(clone: Clone) -> None:
    clone.run(HELM_INSTALL)
    for command in (CERTS, CHECK, "./manage.sh update", "./manage.sh claims"):
        assert "Helm release" in clone.refusal(command)
    clone.run(f"helm uninstall cute; kubectl delete secrets --all; {INSTALL}")
    for command in ("secrets", "renew", "add-token", "drop-token"):
        assert "is for Helm" in clone.refusal(f"./manage.sh {command}")


def test_only_a_renewal_replaces_secrets_and_it_keeps_the_ca(clone: Clone) -> None:
    def contents() -> dict[str, str]:
        items = json.loads(clone.run("kubectl get secrets --output json"))["items"]
        return {key: value for item in items for key, value in item["data"].items()}

    assert "no Secret cute-ca" in clone.refusal("./manage.sh renew")
    clone.run(HELM_INSTALL)
    before = contents()
    assert "ca-key.pem" not in before
    clone.run("./manage.sh secrets")
    assert contents() == before
    assert "expected host names" in clone.refusal("./manage.sh renew --namespace other")
    clone.run("./manage.sh renew logs.example.org")
    changed = {key for key, value in contents().items() if value != before[key]}
    assert changed == {key for key in before if key.startswith("cute-")}


def test_running_nodes_get_no_new_root_token(clone: Clone) -> None:
    ready = "status: {replicas: 3, readyReplicas: 3}"
    clone.run(f"{HELM_INSTALL}; kubectl patch sts cute --subresource status --patch '{ready}'")
    clone.run("kubectl delete secret cute-secrets")
    assert "restore the Secret cute-secrets" in clone.refusal("./manage.sh secrets")


def test_a_reinstallation_keeps_the_retention(clone: Clone) -> None:
    clone.run(f"{HELM_INSTALL} --set backup.keep=365d; helm uninstall cute")
    assert "backup.keep was 365d" in clone.refusal(HELM_INSTALL)
    refusal = clone.refusal(f"{HELM_INSTALL} --set archive.keep=2d")
    assert "archive.keep was" in refusal
    assert "backup.keep was 365d" in refusal
    clone.run(f"./manage.sh allow-shorter-keep; {HELM_INSTALL}; helm uninstall cute")
    assert "backup.keep was 30d" in clone.refusal(f"{HELM_INSTALL} --set backup.keep=7d")


def test_helm_deletes_no_claim(clone: Clone) -> None:
    claims = "kubectl get pvc --output 'jsonpath={..uid}'"
    clone.run(f"{HELM_INSTALL}; {UPGRADE} --set history.enabled=true")
    before = clone.run(claims)
    assert len(before.split()) == 2
    clone.run(f"helm rollback cute 1 --no-hooks; {UPGRADE} --set backup.bucket=s3://logs")
    clone.run(f"{UPGRADE} --set backup.bucket=,image.tag=next")
    clone.run(f"helm uninstall cute; {HELM_INSTALL}")
    assert clone.run(claims) == before


def test_helm_refuses_other_storage_an_older_chart_and_fewer_pods(clone: Clone) -> None:
    clone.run(f"{HELM_INSTALL} --set nodes=5")
    assert "Enlarge the volumes" in clone.refusal(f"{UPGRADE} --set storage.size=30Gi")
    older = "sed -i 's/^appVersion:.*/appVersion: 0.9.9/' ../helm/Chart.yaml"
    assert "update the chart" in clone.refusal(f"{older}; {UPGRADE}")
    clone.add_claim("data-cute-4")
    clone.run("kubectl delete statefulset cute")  # as when enlarging the volumes
    assert "update the chart" in clone.refusal(UPGRADE)
    assert "update the chart" in clone.refusal(f"helm uninstall cute; {HELM_INSTALL}")
    assert "data-cute-4" in clone.refusal(f"{HELM_INSTALL} --set image.tag=next")
    clone.run(f"{HELM_INSTALL} --set nodes=5,image.tag=next")


def test_helm_can_grow_after_the_pods_were_stopped(clone: Clone) -> None:
    clone.run(f"{HELM_INSTALL}; kubectl scale statefulset cute --replicas 0; ./manage.sh start")
    clone.run(f"{UPGRADE} --set nodes=5")
    assert clone.run("kubectl get statefulset cute --output 'jsonpath={.spec.replicas}'") == "5"


def test_jobs_follow_the_installed_objects(clone: Clone) -> None:
    term = {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    values = {
        "nodeSelector": {"pool": "logs"},
        "nodeAffinity": affinity,
        "tolerations": [{"operator": "Exists"}],
        "podSecurityContext": {"runAsUser": 1000680000},
        "jobResources": {"limits": {"memory": "3Gi"}},
        "bucketAccess": {"secretName": "keys", "serviceAccountName": "backups"},
        "backup": {"claim": {"existingName": "shared"}},
    }
    clone.run(f"{HELM_INSTALL} --values - <<<'{json.dumps(values)}'")
    reading = clone.job('reading_job spare "$node_placement" /backups')
    copying = clone.job("data_job new spare")
    for pod in (reading, copying):
        assert pod["nodeSelector"] == values["nodeSelector"]
        assert pod["tolerations"] == values["tolerations"]
        assert pod["affinity"]["nodeAffinity"] == affinity
        assert "podAntiAffinity" not in pod["affinity"]
        assert pod["securityContext"]["runAsUser"] == 1000680000
        assert pod["containers"][0]["resources"]["limits"] == {"memory": "3Gi"}
    assert volumes_of(copying) == {"/var/lib/cute": "new", "/restored": "spare", "/tmp": None}
    assert volumes_of(reading).items() >= {("/var/lib/cute", "spare"), ("/backups", "shared")}
    assert reading["serviceAccountName"] == "backups"
    assert reading["containers"][0]["envFrom"][0]["secretRef"]["name"] == "keys"
    assert volumes_of(clone.job('reading_job spare "" s3://logs'))["/backups"] is None


def test_manual_jobs_get_the_general_values_and_no_deadline(clone: Clone) -> None:
    variable = {"name": "OWN", "value": 'a: "b", $c\n'}
    values = {
        "commonLabels": {"example.org/team": "1"},
        "podLabels": {"mesh": "false"},
        "extraEnv": [variable],
        "extraVolumes": [{"name": "own", "configMap": {"name": "own"}}],
        "extraVolumeMounts": [{"name": "own", "mountPath": "/own"}],
    }
    clone.run(f"{HELM_INSTALL} --values - <<<'{json.dumps(values)}'")
    for function in ("run_job() { cat; }; job", 'reading_job spare "" s3://logs', "data_job new"):
        job = json.loads(clone.run(f"{FUNCTIONS}; load_jobs; {function}"))
        assert "activeDeadlineSeconds" not in job["spec"]
        assert job["metadata"]["labels"] == values["commonLabels"]
        labels = job["spec"]["template"]["metadata"]["labels"]
        assert labels == {"app": "cute-backup", **values["commonLabels"], **values["podLabels"]}
        if function != "data_job new":
            assert variable in pod_of(job)["containers"][0]["env"]
            assert "/own" in volumes_of(pod_of(job))


def test_a_held_level_lasts_until_a_rollback_or_its_removal(clone: Clone) -> None:
    def is_held_after(command: str) -> bool:
        return "CUTE_FEATURE_LEVEL_MAX" in clone.run(f"{command}; kubectl get statefulset -o json")

    hold = f"{UPGRADE} --set settings.feature_level_max={BASE_LEVEL}"
    assert not is_held_after(HELM_INSTALL)
    assert is_held_after(hold)
    assert not is_held_after("helm rollback cute 1 --no-hooks")
    assert is_held_after(f"{hold}; {UPGRADE} --set archive.enabled=true")
    assert not is_held_after(f"{UPGRADE} --set settings.feature_level_max=null")
    assert not is_held_after(UPGRADE)


def test_values_are_not_reused_after_an_upgrade_that_was_applied_and_failed(clone: Clone) -> None:
    check = "./manage.sh can-reuse-values"
    stopped_by_hook = "helm upgrade cute ../helm --timeout 1s"
    clone.run(f"{HELM_INSTALL}; {check}")
    clone.refusal(stopped_by_hook)
    clone.run(check)
    clone.refusal(f"{UPGRADE} --set archive.enabled=true --wait --timeout 1s")
    clone.refusal(stopped_by_hook)
    assert "revision 3 has failed" in clone.refusal(check)
    clone.run(f"{UPGRADE} --set archive.enabled=true; {check}")


def test_a_restore_keeps_the_edits_of_its_file(clone: Clone) -> None:
    clone.run(f"./manage.sh enable job-resources; {INSTALL}")
    path = clone.folder / "restore.yaml"
    text = path.read_text().replace("cute-backups", "older").replace("cute-s3", "keys")
    path.write_text(
        text.replace("envFrom:", "resources: {requests: {memory: 4Gi}}\n          envFrom:")
    )
    pod = clone.job('reading_job spare "" /backups')
    assert volumes_of(pod)["/backups"] == "older"
    assert "env" not in pod["containers"][0]
    assert pod["containers"][0]["envFrom"][0]["secretRef"]["name"] == "keys"
    assert pod["containers"][0]["resources"] == {"requests": {"memory": "4Gi"}}


def test_a_placement_in_the_restore_file_replaces_that_of_the_nodes(clone: Clone) -> None:
    clone.run(f"{HELM_INSTALL} --set nodeSelector.disk=ssd")
    clone.run("echo '      nodeSelector: {pool: batch}' >> restore.yaml")
    pod = clone.job("run_job_within() { cat >&3; }; run_with_backups spare /backups 3>&1 >&2")
    assert pod["nodeSelector"] == {"pool": "batch"}


def test_a_volume_in_the_restore_file_replaces_that_of_the_cronjob(clone: Clone) -> None:
    clone.run(HELM_INSTALL)
    clone.run("echo '        - {name: secrets, configMap: {name: own}}' >> restore.yaml")
    pod = clone.job('reading_job spare "" /backups')
    (volume,) = (volume for volume in pod["volumes"] if volume["name"] == "secrets")
    assert volume.keys() == {"name", "configMap"}


@pytest.mark.parametrize(
    "template",
    [
        f"metadata: {{annotations: {{another: kept, {APPARMOR}/backup: runtime/default}}}}",
        "spec: {volumes: [{name: backups, persistentVolumeClaim: null, emptyDir: {}}]}",
    ],
    ids=["apparmor", "bucket"],
)
def test_a_restore_omits_what_suits_only_the_cronjob(clone: Clone, template: str) -> None:
    patch = "spec: {jobTemplate: {spec: {template: {" + template + "}}}}"
    clone.run(f"{HELM_INSTALL}; kubectl patch cronjob cute-backup --patch '{patch}'")
    assert volumes_of(clone.job('reading_job spare "" /backups'))["/backups"] == "cute-backups"


def test_limits_of_the_backups_alone_do_not_reach_a_restore(clone: Clone) -> None:
    limit = "sed -i 's/^\\( *\\)envFrom:/\\1resources: {limits: {memory: 128Mi}}\\n&/' backup.yaml"
    clone.run(f"{limit}; grep 128Mi backup.yaml; {INSTALL}")
    assert clone.job("data_job new")["containers"][0]["resources"] == {}
    clone.run("./manage.sh enable job-resources; kubectl apply --kustomize .")
    assert clone.job("data_job new")["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}


def test_without_the_cronjob_a_restore_gets_limits_only_under_a_quota(clone: Clone) -> None:
    clone.run(f"{INSTALL}; kubectl delete cronjob cute-backup")
    pod = clone.job('reading_job spare "" /backups')
    assert volumes_of(pod)["/backups"] == "cute-backups"
    assert pod["containers"][0]["resources"] == {}
    clone.run("kubectl create quota team --hard limits.memory=9Gi")
    assert clone.job("data_job new")["containers"][0]["resources"]["limits"] == {"memory": "1Gi"}


def test_static_volumes_must_suffice_for_a_restore(clone: Clone) -> None:
    def add_volume(machine: str, claim: str | None = None, size: str = "1Ti") -> None:
        term = {"matchExpressions": [{"key": "hostname", "operator": "In", "values": [machine]}]}
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": size},
            "persistentVolumeReclaimPolicy": "Delete",
            "local": {"path": "/mnt"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
            "claimRef": claim and {"namespace": clone.namespace, "name": claim},
        }
        head = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"generateName": "v"}}
        name = clone.run(f"kubectl create -o name -f - <<<'{json.dumps(head | {'spec': spec})}'")
        phase = "Bound" if claim else "Available"
        clone.run(f"kubectl patch --subresource status -p 'status: {{phase: {phase}}}' {name}")

    check = f'{FUNCTIONS}; check_static_volumes "$(volumes_like spare)"'
    clone.run(INSTALL)
    clone.add_claim("spare")
    add_volume("m1", "spare")
    add_volume("m1", "data-cute-0")
    add_volume("m2")
    add_volume("m3")
    add_volume("m3")
    add_volume("m4", size="20G")
    assert "2 would be available" in clone.refusal(check)
    add_volume("m4")
    assert "beside the spare" in clone.refusal(check)
    add_volume("m1")
    clone.run(check)
    for machine, pool in (("m3", "logs"), ("m4", "other")):
        metadata = {"name": machine, "labels": {"kubernetes.io/hostname": machine, "pool": pool}}
        manifest = json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": metadata})
        clone.run(f"kubectl create --filename - <<<'{manifest}'")
    select = "kubectl patch sts cute -p 'spec: {template: {spec: {nodeSelector: {pool: %s}}}}'"
    clone.run(f"{select % 'logs'}; {check}")
    assert "2 would be available" in clone.refusal(f"{select % 'none'}; {check}")
