"""The shipped configuration files are valid for the third-party programs that read them. Programs
that are not installed are skipped."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from support.machines import ROOT
from support.runbooks import PAGES

DEPLOY = ROOT / "deploy"


def run(program: str, *arguments: str) -> str:
    if shutil.which(program) is None:
        pytest.skip(f"there is no {program}")
    done = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_kustomize_builds_the_manifests(tmp_path: Path) -> None:
    folder = tmp_path / "kubernetes"
    shutil.copytree(DEPLOY / "kubernetes", folder)
    for line in (folder / "kustomization.yaml").read_text().splitlines():
        if line.strip().startswith("- secrets/"):
            secret = folder / line.split("- ")[1]
            secret.parent.mkdir(exist_ok=True)
            secret.write_text("secret")
    built = list(yaml.safe_load_all(run("kubectl", "kustomize", str(folder))))
    pods = next(each["spec"] for each in built if each["kind"] == "StatefulSet")
    labels = pods["template"]["metadata"]["labels"]
    (secret_name,) = (each["metadata"]["name"] for each in built if each["kind"] == "Secret")
    assert pods["template"]["spec"]["volumes"][0]["secret"]["secretName"] == secret_name
    selectors = [each["spec"]["selector"] for each in built if "selector" in each.get("spec", {})]
    assert len(selectors) == 4
    assert all(each.get("matchLabels", each) == labels for each in selectors)


def test_archiver_and_verification_have_the_backups_credentials_and_volume() -> None:
    (archiver,) = yaml.safe_load_all((DEPLOY / "kubernetes/archive.yaml").read_text())
    _, nightly = yaml.safe_load_all((DEPLOY / "kubernetes/backup.yaml").read_text())
    pods = (
        archiver["spec"]["template"]["spec"],
        nightly["spec"]["jobTemplate"]["spec"]["template"]["spec"],
    )
    assert pods[0]["volumes"] == pods[1]["volumes"]
    for key in ("env", "volumeMounts"):
        assert pods[0]["containers"][0][key] == pods[1]["containers"][0][key]
    services = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"]
    for key in ("environment", "volumes"):
        assert services["archive"][key] == services["verify"][key] == services["backup"][key]
    (weekly,) = yaml.safe_load_all((DEPLOY / "kubernetes/verify.yaml").read_text())
    pod = weekly["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert pod["volumes"] == pods[1]["volumes"]
    for key in ("env", "volumeMounts"):
        assert pod["containers"][0][key] == pods[1]["containers"][0][key]


def test_compose_file_names_what_the_image_has() -> None:
    services = yaml.safe_load((DEPLOY / "docker/compose.yaml").read_text())["services"]
    nodes = {
        name: each for name, each in services.items() if "CUTE_ID" in each.get("environment", {})
    }
    assert list(nodes) == ["n1", "n2", "n3"]
    for name, node in nodes.items():
        settings = node["environment"]
        assert settings["CUTE_ID"] == name
        assert f"{name}={name}:9101" in settings["CUTE_CLUSTER"]
        published = node["ports"][0].split(":")[1]
        assert f"{name}=localhost:{published}" in settings["CUTE_KAFKA_ADVERTISE"]
        assert f"--node {name}={name},localhost" in services["secrets"]["command"][0]


def test_each_alert_has_a_runbook_and_a_real_cause() -> None:
    alerts = DEPLOY / "monitoring/alerts.yaml"
    rules = yaml.safe_load(alerts.read_text())["groups"][0]["rules"]
    assert all((ROOT / rule["annotations"]["runbook"]).exists() for rule in rules)
    tests = ("cluster/test_troubles.py", "cluster/test_archive.py", "node/test_alerts.py")
    causes = "".join((ROOT / "tests" / name).read_text() for name in tests)
    assert all(f'"{rule["alert"]}"' in causes for rule in rules)
    run("promtool", "check", "rules", str(alerts))


def test_alerts_and_dashboard_use_only_existing_metrics() -> None:
    known = set(re.findall(r"^\| `(\w+)`", (ROOT / "docs/reference/metrics.md").read_text(), re.M))
    for file in ("alerts.yaml", "dashboard.json"):
        asked = set(re.findall(r"\bcute_\w+", (DEPLOY / "monitoring" / file).read_text()))
        assert {re.sub("_bucket$", "", each) for each in asked} <= known, file


def test_each_runbook_is_followed_in_a_test() -> None:
    tests = "".join(path.read_text() for path in (ROOT / "tests/cluster").glob("*.py"))
    pages = {path.stem for path in PAGES.glob("*.md")}
    assert pages == set(re.findall(r'Runbook\("([\w-]+)"', tests))
