"""A stand-in for a default storage class that creates each volume for its first pod."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from .containers import volume
from .control_plane import ControlPlane
from .terminal import in_background

CLASS: Final = "standard"
SELECTED_MACHINE: Final = "volume.kubernetes.io/selected-node"


def folder_of_claim(parent: Path, claim: dict[str, Any]) -> Path:
    return Path(parent, "volumes", claim["metadata"]["uid"])


class Provisioner:
    def __init__(self, api: ControlPlane, folder: Path, *, is_local: bool) -> None:
        """With `is_local`, only the first pod's machine can mount a volume."""
        self._api = api
        self._folder = folder
        self._is_local = is_local

    def start(self) -> None:
        annotations = {"storageclass.kubernetes.io/is-default-class": "true"}
        storage_class = {
            "metadata": {"name": CLASS, "annotations": annotations},
            "provisioner": "example.org/campaign",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": True,
        }
        self._api.call("POST", "apis/storage.k8s.io/v1/storageclasses", storage_class)
        in_background(self._run)

    def _run(self) -> None:
        while True:
            for claim in self._api.objects("persistentvolumeclaims").values():
                machine = claim["metadata"].get("annotations", {}).get(SELECTED_MACHINE)
                if machine and not folder_of_claim(self._folder, claim).exists():
                    self._create_volume(claim, machine)
            time.sleep(1)

    def _create_volume(self, claim: dict[str, Any], machine: str) -> None:
        path = volume(folder_of_claim(self._folder, claim))
        (path / "lost+found").mkdir(0o700)
        spec = {
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
            "storageClassName": CLASS,
            "hostPath": {"path": str(path)},
        }
        if self._is_local:
            rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
            terms = [{"matchExpressions": [rule]}]
            spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": terms}}
        body = {"metadata": {"name": path.name}, "spec": spec}
        self._api.call("POST", "api/v1/persistentvolumes", body)
