"""Rendered Kubernetes objects."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import yaml

from .machines import ROOT


def copy_manifests(parent: Path) -> Path:
    """Return a copy of deploy/kubernetes, with placeholders for its secrets."""
    private = shutil.ignore_patterns("secrets")
    copy = shutil.copytree(ROOT / "deploy/kubernetes", parent / "copy", ignore=private)
    (copy / "secrets").mkdir()
    (copy / "secrets/root-token").write_text("old")
    for name in ("ca", *(f"cute-{number}" for number in range(5))):
        (copy / f"secrets/{name}.pem").write_text("old")
        (copy / f"secrets/{name}-key.pem").write_text("old")
    return copy


def by_name(documents: str) -> dict[str, Any]:
    """Return the objects by `KIND/NAME`."""
    objects = filter(None, yaml.safe_load_all(documents))
    return {f"{manifest['kind']}/{manifest['metadata']['name']}": manifest for manifest in objects}


def build(folder: Path) -> dict[str, Any]:
    """Return the output of Kustomize by `KIND/NAME`."""
    return by_name(subprocess.check_output(["kubectl", "kustomize", folder], text=True))


def pod_of(manifest: dict[str, Any]) -> dict[str, Any]:
    """Return the specification of the object's pods, which is empty if it has none."""
    spec = manifest.get("spec", {})
    for key in ("jobTemplate", "template"):
        if key in spec:
            spec = spec[key]["spec"]
    return spec if "containers" in spec else {}
