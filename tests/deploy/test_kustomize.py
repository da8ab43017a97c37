"""The output of Kustomize, with and without the options. Needs kubectl, but no cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

from support.machines import ROOT
from support.manifests import build, copy_manifests
from support.pods import environment_of
from support.skips import needs_programs

pytestmark = needs_programs("kubectl")
MANIFESTS = ROOT / "deploy/kubernetes"
OPTIONS = [
    "version-tag",
    "archive",
    "history",
    *(path.name for path in (MANIFESTS / "components").iterdir()),
]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return copy_manifests(tmp_path)


def manage(folder: Path, *arguments: str) -> None:
    subprocess.run([folder / "manage.sh", *arguments], check=True)


def node_settings(built: dict[str, Any]) -> dict[str, str]:
    (container,) = built["StatefulSet/cute"]["spec"]["template"]["spec"]["containers"]
    return environment_of(container, "cute-1", "logs")


def test_selectors_and_secrets_refer_to_built_objects(folder: Path) -> None:
    built = build(folder)
    template = built["StatefulSet/cute"]["spec"]["template"]
    for volume in template["spec"]["volumes"][:2]:
        assert "ca-key.pem" not in built[f"Secret/{volume['secret']['secretName']}"]["data"]
    specs = [each.get("spec", {}) for each in built.values()]
    selectors = [spec["selector"] for spec in specs if "selector" in spec]
    assert len(selectors) == 4
    assert all(
        each.get("matchLabels", each) == template["metadata"]["labels"] for each in selectors
    )


def test_defaults_suit_the_certificates_and_claim_of_0_8_0(folder: Path) -> None:
    built = build(folder)
    settings = node_settings(built)
    assert settings["CUTE_HTTP_ADVERTISE"] == "https://cute-1.cute-nodes:8101"
    assert settings["CUTE_SERVER"] == "https://cute-1.cute-nodes:8101"
    assert "PersistentVolumeClaim/cute-backups" in built, "pruning would delete it"
    (container,) = built["StatefulSet/cute"]["spec"]["template"]["spec"]["containers"]
    assert container["image"] == "cute-logger:latest"


def test_a_new_token_replaces_the_pods_but_a_renewal_does_not(folder: Path) -> None:
    manage(folder, "enable", "archive")
    before = build(folder)
    (folder / "secrets/cute-0.pem").write_text("new")
    changed = {name for name, each in build(folder).items() if each != before.get(name)}
    assert changed == {"Secret/cute-certificates"}
    (folder / "secrets/root-token").write_text("new")
    changed = {name for name, each in build(folder).items() if each != before.get(name)}
    assert changed >= {"StatefulSet/cute", "Deployment/cute-archive"}


def test_all_options_work_together(folder: Path) -> None:
    manage(folder, "enable", *OPTIONS)
    built = build(folder)
    settings = node_settings(built)
    assert settings["CUTE_HTTP_ADVERTISE"] == "https://cute-1.cute-nodes.logs.svc:8101"
    assert settings["CUTE_HTTP"] == "[::]:8101"
    nodes = built["StatefulSet/cute"]["spec"]
    assert settings["CUTE_CLUSTER"].count("=") == nodes["replicas"] == 5
    assert not nodes["template"]["spec"]["containers"][0]["image"].endswith(":latest")
    assert "affinity" not in nodes["template"]["spec"]
    assert "cute-4-key.pem" in built["Secret/cute-certificates"]["data"]
    assert not any(name.startswith("PersistentVolumeClaim/") for name in built)
    assert built.keys() >= {"PodMonitor/cute", "PrometheusRule/cute", "Certificate/cute-4"}


def test_options_can_be_disabled_and_unknown_ones_are_refused(folder: Path) -> None:
    before = (folder / "kustomization.yaml").read_text()
    manage(folder, "enable", *OPTIONS, *OPTIONS)
    manage(folder, "disable", *OPTIONS)
    with pytest.raises(subprocess.CalledProcessError):
        manage(folder, "enable", "full-name")
    assert (folder / "kustomization.yaml").read_text() == before


def test_deadlines_need_their_option(folder: Path) -> None:
    manage(folder, "enable", *(set(OPTIONS) - {"job-deadlines"}))
    assert "activeDeadlineSeconds" not in str(build(folder))


def test_a_trial_can_be_repeated_but_not_in_an_installations_clone(folder: Path) -> None:
    before = (folder / "kustomization.yaml").read_text()
    with pytest.raises(subprocess.CalledProcessError):
        manage(folder, "enable-trial")
    assert (folder / "kustomization.yaml").read_text() == before
    secrets = (folder / "secrets").rename(folder / "elsewhere")
    manage(folder, "enable-trial")
    secrets.rename(folder / "secrets")
    manage(folder, "enable-trial")
    assert "affinity" not in build(folder)["StatefulSet/cute"]["spec"]["template"]["spec"]
