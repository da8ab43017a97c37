"""The output of the Helm chart. Needs helm and kubectl, but no cluster."""

from __future__ import annotations

import json
import os
import runpy
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from cute_logger.node.config_sources import load_config
from support.machines import ROOT
from support.manifests import build, by_name, copy_manifests, pod_of
from support.pods import environment_of
from support.skips import require_programs
from tools.reference.alert_rules import CHART_ALERTS, chart_alerts
from tools.reference.chart_settings import CHART_SETTINGS, chart_settings

CHART = ROOT / "deploy/helm"
INSTALL_OPTIONS = ("version-tag", "full-names", "job-resources", "job-deadlines")
VALUES_OF_OPTIONS: dict[str, dict[str, Any]] = {
    "archive": {"archive": {"enabled": True}},
    "history": {"history": {"enabled": True}},
    "five-nodes": {"nodes": 5},
    "ipv6": {"ipv6": True},
    "monitoring": {"monitoring": {"enabled": True}},
    "cert-manager": {"certManager": {"enabled": True}},
    "one-machine": {
        "oneMachine": True,
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
    },
}
ALL_VALUES = {key: value for values in VALUES_OF_OPTIONS.values() for key, value in values.items()}
ONLY_IN_CHART = ("Job/cute-check", "ConfigMap/cute-installed", "Job/cute-bind-", "Pod/cute-test")


def helm(
    command: str, values: dict[str, Any], chart: Path = CHART
) -> subprocess.CompletedProcess[str]:
    require_programs("helm", "kubectl")
    words = ["helm", *command.split(), chart, "--namespace=default", "--values=-"]
    return subprocess.run(words, input=json.dumps(values), capture_output=True, text=True)


def render(**values: Any) -> dict[str, Any]:
    result = helm("template cute", values)
    assert result.returncode == 0, result.stderr
    return by_name(result.stdout)


def without_known_differences(objects: dict[str, Any]) -> dict[str, Any]:
    """Return the objects' specifications, without what differs on purpose."""
    specs = {}
    for name, manifest in objects.items():
        # The chart has no Secrets, and Kustomize no hooks. Only the chart has Helm's metadata.
        if name.startswith(("Secret/", *ONLY_IN_CHART)):
            continue
        spec = specs[name] = manifest["spec"]
        if name == "StatefulSet/cute":
            # Argo CD would see a difference wherever the API server drops or adds a field.
            spec.pop("updateStrategy", None)
            spec["volumeClaimTemplates"][0] |= {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
        if name == "PrometheusRule/cute":
            for group in spec["groups"]:
                for rule in group["rules"]:
                    rule["expr"] = rule["expr"].split()  # Kustomize adds empty lines
        if name.startswith("CronJob/"):
            spec["jobTemplate"]["spec"]["template"].pop("metadata", None)  # the chart adds a label
        if name in ("Deployment/cute-archive", "CronJob/cute-history"):
            pod_of(manifest).pop("affinity", None)  # the chart's Jobs share one preference
        if pod := pod_of(manifest):
            normalize_pod(pod, is_node=name == "StatefulSet/cute")
    return specs


def normalize_pod(pod: dict[str, Any], *, is_node: bool) -> None:
    pod.setdefault("restartPolicy", "Always")
    (container,) = pod["containers"]
    # Kustomize's patches reorder lists, and it appends a hash to the token's Secret.
    container["env"] = environment_of(container, "cute-0", "default")
    container["env"].pop("CUTE_WATCH_ROOT_TOKEN", None)  # that hash replaces the pods instead
    container["volumeMounts"] = {mount["name"]: mount for mount in container["volumeMounts"]}
    pod["volumes"] = {volume["name"]: volume for volume in pod["volumes"]}
    secret = pod["volumes"]["secrets"]["secret"]
    secret["secretName"] = secret["secretName"][: len("cute-secrets")]
    # The chart's clients take the CA from the certificates' Secret, so that it is stored once.
    if not is_node and "certificates" in pod["volumes"]:
        secret["items"] = pod["volumes"].pop("certificates")["secret"]["items"] + secret["items"]
        folder = container["volumeMounts"].pop("certificates")["mountPath"]
        container["env"]["CUTE_CA"] = container["env"]["CUTE_CA"].replace(folder, "/secrets")


@pytest.mark.parametrize("has_options", [False, True])
def test_objects_equal_those_of_kustomize(tmp_path: Path, has_options: bool) -> None:
    rendered = render(**ALL_VALUES) if has_options else render()
    folder = copy_manifests(tmp_path)
    options = [*INSTALL_OPTIONS, *(VALUES_OF_OPTIONS if has_options else ())]
    subprocess.run([folder / "manage.sh", "enable", *options], check=True)
    assert without_known_differences(rendered) == without_known_differences(build(folder))


def test_single_alerts_can_be_switched_off() -> None:
    disabled = ["CuteGroupLate", "CuteNoBackup"]
    expected = yaml.safe_load(CHART_ALERTS.read_text())
    for group in expected["groups"]:
        group["rules"] = [rule for rule in group["rules"] if rule.get("alert") not in disabled]
    rendered = render(monitoring={"enabled": True, "disabledAlerts": disabled})
    assert rendered["PrometheusRule/cute"]["spec"] == expected

    misspelt = {"monitoring": {"enabled": True, "disabledAlerts": [*disabled, "GroupStuck"]}}
    assert "alerts, got GroupStuck" in helm("template cute", misspelt).stderr


def test_every_component_is_compared() -> None:
    components = {path.name for path in (ROOT / "deploy/kubernetes/components").iterdir()}
    assert components <= {*INSTALL_OPTIONS, *VALUES_OF_OPTIONS, "separate-claims"}


def test_version_alerts_and_settings_are_current() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == version
    assert CHART_ALERTS.read_text() == chart_alerts(), "run `make docs`"
    assert CHART_SETTINGS.read_text() == chart_settings(), "run `make docs`"


@pytest.mark.parametrize("values", [{}, ALL_VALUES])
def test_strict_lint_passes(values: dict[str, Any]) -> None:
    result = helm("lint --strict", values)
    assert result.returncode == 0, result.stdout + result.stderr


def test_output_is_repeatable_has_no_secret_and_keeps_claims() -> None:
    objects = render(**ALL_VALUES)
    assert objects == render(**ALL_VALUES)
    assert not any(name.startswith("Secret/") for name in objects)
    for name in ("cute-backups", "cute-history"):
        annotations = objects[f"PersistentVolumeClaim/{name}"]["metadata"]["annotations"]
        assert annotations["helm.sh/resource-policy"] == "keep"


def test_placement_and_resources_reach_every_pod() -> None:
    placement = {
        "nodeSelector": {"pool": "logs"},
        "tolerations": [{"operator": "Exists"}],
        "priorityClassName": "high",
    }
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []}}
    objects = render(
        **placement,
        nodeAffinity=affinity,
        archive={"enabled": True},
        history={"enabled": True},
        image={"pullSecrets": [{"name": "registry"}]},
        jobResources={"limits": {"memory": "3Gi"}},
    )
    pods = {name: pod for name, manifest in objects.items() if (pod := pod_of(manifest))}
    assert len(pods) == 8
    for name, pod in pods.items():
        is_node = name == "StatefulSet/cute"
        assert {key: pod[key] for key in placement} == placement
        assert pod["affinity"]["nodeAffinity"] == affinity
        assert ("podAntiAffinity" in pod["affinity"]) == is_node
        assert pod["imagePullSecrets"] == [{"name": "registry"}]
        assert pod["containers"][0]["resources"]["limits"]["memory"] == (
            "1Gi" if is_node else "3Gi"
        )


def values_of(tree: Any, key: str) -> list[Any]:
    """Return the values of this key at any depth."""
    if isinstance(tree, dict):
        return [tree[key]] if key in tree else values_of(list(tree.values()), key)
    if isinstance(tree, list):
        return [value for item in tree for value in values_of(item, key)]
    return []


def test_labels_reach_everything_but_selectors_and_claims() -> None:
    before = render(**ALL_VALUES)
    objects = render(**ALL_VALUES, commonLabels={"team": "1"}, podLabels={"mesh": "false"})
    for key in ("selector", "matchLabels", "volumeClaimTemplates"):
        assert values_of(objects, key) == values_of(before, key)
    for name, manifest in objects.items():
        if name.startswith("PersistentVolumeClaim/"):
            assert manifest == before[name]
            continue
        for labeled in (manifest, *values_of(manifest, "jobTemplate")):
            assert labeled["metadata"]["labels"]["team"] == "1"
        if pod_of(manifest):
            (pod,) = values_of(manifest, "template") or [manifest]
            assert pod["metadata"]["labels"].items() >= {("team", "1"), ("mesh", "false")}


def test_variables_and_volumes_reach_the_nodes_and_all_users_of_a_bucket() -> None:
    variable = {"name": "AWS_CA_BUNDLE", "value": "/own/ca.pem"}
    volume = {"name": "own", "configMap": {"name": "bucket-ca"}}
    mount = {"name": "own", "mountPath": "/own"}
    objects = render(
        **ALL_VALUES, extraEnv=[variable], extraVolumes=[volume], extraVolumeMounts=[mount]
    )
    cronjobs = [f"CronJob/cute-{name}" for name in ("backup", "verify", "history")]
    for name in ("StatefulSet/cute", "Deployment/cute-archive", *cronjobs):
        pod = pod_of(objects[name])
        assert volume in pod["volumes"]
        assert variable in pod["containers"][0]["env"]
        assert mount in pod["containers"][0]["volumeMounts"]
    # The hook runs before a parent chart creates the volume's source.
    assert volume not in pod_of(objects["Job/cute-check"])["volumes"]


def hook_refusal(**values: Any) -> str | None:
    """Run the hook's check of settings as rendered; return its reason if it refuses them."""
    (container,) = pod_of(render(**values)["Job/cute-check"])["containers"]
    variables = environment_of(container, "cute-check-abcde", "default")
    variables["PATH"] = os.path.dirname(sys.executable)
    hook = runpy.run_path(str(CHART / "files/check.py"))
    try:
        hook["check_settings"](variables, "--hidden-settings" in container["args"])
    except hook["Mismatch"] as error:
        return str(error)
    return None


SLOW_ELECTION = {"election_timeout_min": "2s"}
"""Settings that are valid only together with a higher `election_timeout_max`."""
FROM_SECRET = {"valueFrom": {"secretKeyRef": {"name": "own", "key": "timeout"}}}
IN_EXTRA_VOLUME = {
    "extraEnv": [{"name": "CUTE_CONFIG", "value": "/own/node.toml"}],
    "extraVolumes": [{"name": "own", "configMap": {"name": "own"}}],
    "extraVolumeMounts": [{"name": "own", "mountPath": "/own"}],
}


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"settings": SLOW_ELECTION}, "election_timeout_max: must exceed"),
        ({"settings": {"drain_timeout": "2m"}, **IN_EXTRA_VOLUME}, "drain_timeout"),
        ({"extraEnv": [{"name": "CUTE_CACHE_BYTES", "value": "much"}]}, "cache_bytes"),
    ],
)
def test_the_hook_refuses_invalid_settings(values: dict[str, Any], cause: str) -> None:
    assert cause in (hook_refusal(**values) or "")


@pytest.mark.parametrize(
    "values",
    [
        {"extraEnv": [{"name": "CUTE_ELECTION_TIMEOUT_MAX", "value": "4s"}]},
        {"extraEnv": [{"name": "CUTE_ELECTION_TIMEOUT_MAX", **FROM_SECRET}]},
        {
            "extraEnv": [
                {"name": "TIMEOUT", **FROM_SECRET},
                {"name": "CUTE_ELECTION_TIMEOUT_MAX", "value": "$(TIMEOUT)"},
            ]
        },
        IN_EXTRA_VOLUME,
    ],
    ids=["value", "secret", "reference", "file"],
)
def test_the_hook_accepts_settings_that_extra_variables_complete(values: dict[str, Any]) -> None:
    assert hook_refusal(settings=SLOW_ELECTION, **values) is None


def test_the_hook_accepts_settings_that_depend_on_a_nodes_pod() -> None:
    settings = {
        "insecure": False,
        "join": True,
        "http_hosts": "logs.example.com,$(CUTE_ID).example.com",
        "kafka_advertise": "cute-0=a.example.com:9092,cute-1=$(POD_NAMESPACE).example.com:9092",
        "rack": "$(CUTE_ID)",
        "memory_limit": "512GiB",
        "disk_reserve": "10GiB",
    }
    (node,) = pod_of(render(settings=settings, ipv6=True)["StatefulSet/cute"])["containers"]
    config = load_config({"data": "/data"}, environment_of(node, "cute-1", "default"))
    assert config.is_guarded
    assert hook_refusal(settings=settings, ipv6=True) is None


def test_openshift_keeps_only_the_ids_that_were_chosen() -> None:
    objects = render(**ALL_VALUES, openShift=True, podSecurityContext={"fsGroup": 1000650000})
    assert values_of(objects, "runAsUser") == values_of(objects, "runAsGroup") == []
    assert values_of(objects, "fsGroup") == [1000650000] * 8


def test_deadlines_and_the_network_policy_can_be_changed() -> None:
    objects = render(
        backup={"deadlineSeconds": 0, "verifyDeadlineSeconds": 2592000},
        history={"enabled": True, "deadlineSeconds": 60},
        networkPolicy={"enabled": False},
    )
    for name, deadlines in (("backup", []), ("verify", [2592000]), ("history", [60])):
        assert values_of(objects[f"CronJob/cute-{name}"], "activeDeadlineSeconds") == deadlines
    assert "NetworkPolicy/cute" not in objects


def test_reused_values_of_the_first_chart_get_the_new_defaults(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    del values["commonLabels"], values["podLabels"], values["openShift"], values["networkPolicy"]
    del values["extraEnv"], values["extraVolumes"], values["extraVolumeMounts"]
    del values["backup"]["deadlineSeconds"], values["backup"]["verifyDeadlineSeconds"]
    del values["history"]["deadlineSeconds"]
    (chart / "values.yaml").write_text(json.dumps(values))
    assert by_name(helm("template cute", ALL_VALUES, chart).stdout) == render(**ALL_VALUES)


def test_nodes_watch_the_root_token() -> None:
    (container,) = pod_of(render()["StatefulSet/cute"])["containers"]
    assert load_config({"data": "data"}, environment_of(container, "cute-0", "a")).watch_root_token


def test_buckets_need_no_claim() -> None:
    objects = render(
        backup={"bucket": "s3://logs/backups"},
        archive={"enabled": True},
        history={"enabled": True, "bucket": "s3://logs/history"},
    )
    del objects["StatefulSet/cute"]
    assert "persistentvolumeclaim" not in json.dumps(objects).lower()
    for name in ("CronJob/cute-backup", "CronJob/cute-verify", "Deployment/cute-archive"):
        assert "s3://logs/backups" in pod_of(objects[name])["containers"][0]["args"]


def test_settings_are_known_in_a_checkout_with_crlf(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    (chart / "files/settings.txt").write_text(CHART_SETTINGS.read_text(), newline="\r\n")
    result = helm("template cute", {"settings": {"cache_bytes": "1GiB"}}, chart)
    assert result.returncode == 0, result.stderr


def test_numbers_keep_their_digits() -> None:
    settings = {"cache_bytes": 67108864, "scrub_bytes_per_s": 0, "join": False, "rack": None}
    objects = render(settings=settings)
    (container,) = pod_of(objects["StatefulSet/cute"])["containers"]
    variables = environment_of(container, "cute-0", "default")
    found = [variables.get(f"CUTE_{key.upper()}") for key in settings]
    assert found == ["67108864", "0", "false", None]


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"nodes": 4}, "nodes"),
        ({"image": {"tag": 1.0}}, "tag"),
        ({"replicas": 5}, "replicas"),
        ({"storage": {"size": "20GB"}}, "size"),
        ({"backup": {"bucket": "/tmp/backups"}}, "bucket"),
        ({"backup": {"keep": "12h"}}, "keep"),
        ({"settings": {"data": "/tmp"}}, "settings.data"),
        ({"settings": {"cache_byte": 1}}, "settings.cache_byte"),
        ({"backup": {"deadlineSeconds": "2d"}}, "deadlineSeconds"),
        ({"podLabels": {"app": "shop"}}, "podLabels.app"),
        ({"commonLabels": {"app": "shop"}}, "commonLabels.app"),
        ({"extraEnv": [{"name": "CUTE_DATA", "value": "/tmp"}]}, "CUTE_DATA"),
        ({"extraVolumes": [{"name": "data", "emptyDir": {}}]}, "the name data"),
        ({"extraVolumeMounts": [{"name": "own", "mountPath": "/backups/"}]}, "the path /backups"),
        ({"extraVolumeMounts": [{"name": "own", "mountPath": "/own"}]}, "not in extraVolumes"),
    ],
)
def test_invalid_values_are_refused(values: dict[str, Any], cause: str) -> None:
    result = helm("template cute", values)
    assert result.returncode != 0
    assert cause in result.stderr
