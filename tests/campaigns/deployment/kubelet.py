"""Stand-ins for the kubelets of five machines, and for the service proxy."""

from __future__ import annotations

import base64
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from httpx import HTTPStatusError

from support.pods import environment_of, probe

from .containers import Container, Result, replace_file, scratch, volume
from .control_plane import NAMESPACE, ControlPlane
from .network import HOST, Network
from .terminal import in_background
from .volumes import folder_of_claim

MACHINES: Final = ("m1", "m2", "m3", "m4", "m5")
PERIOD_S: Final = 1.0
RESTART_DELAY_S: Final = 5.0


def etc_folder(parent: Path, namespace: str) -> Path:
    """Return the `/etc` of a pod in `namespace`."""
    etc = scratch(parent, "etc")
    search = f"{namespace}.svc.cluster.local svc.cluster.local cluster.local"
    (etc / "resolv.conf").write_text(f"nameserver {HOST}\nsearch {search}\noptions ndots:5\n")
    (etc / "hosts").write_text("127.0.0.1 localhost\n")
    return etc


class Kubelet:
    def __init__(
        self, api: ControlPlane, network: Network, folder: Path, images: Mapping[str, Path]
    ) -> None:
        self.api = api
        self.network = network
        self.folder = folder
        self.images = images
        self.pods: dict[str, Pod] = {}
        """The newest pod of each name."""
        self.powered_off: set[str] = set()
        """Names of the pods whose machines are off."""
        self.secrets: dict[str, Any] = {}
        self.listed: dict[str, Any] = {}
        """The API server's pods, by uid."""
        capacity = {"cpu": "2", "memory": "4Gi", "pods": "110"}
        for name in MACHINES:
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            status = {"capacity": capacity, "conditions": [{"type": "Ready", "status": "True"}]}
            api.call("POST", "api/v1/nodes", {"metadata": metadata, "status": status})
        in_background(self._run)

    def kubectl(self, folder: Path, arguments: list[str]) -> Result:
        """Run one of the commands of kubectl that need a kubelet."""
        ready = [pod for name, pod in sorted(self.pods.items()) if pod.is_ready_node]
        match arguments:
            case ["exec", "--stdin", *rest]:  # the campaign's input is always empty
                return self.kubectl(folder, ["exec", *rest])
            case ["exec", "statefulset/cute", "--", *command]:
                return self._execute(ready[0] if ready else self.pods.get("cute-0"), command)
            case ["exec", name, "--", *command]:
                return self._execute(self.pods.get(name), command)
            case ["logs", job]:
                prefix = f"{job.partition('/')[2]}-"
                *_, pod = (pod for name, pod in [*self.pods.items()] if name.startswith(prefix))
                return Result(arguments, 0, pod.container.log.read_text(), "")
            case ["port-forward", "service/cute", port]:
                target = f"{ready[0].container.address}:{port}"
                self.network.forward("kubectl", {("127.0.0.1", int(port)): [target]})
                return Result(arguments, 0, "", "")
        raise NotImplementedError(arguments)

    def _execute(self, pod: Pod | None, command: list[str]) -> Result:
        if pod is None or not pod.container.address or not pod.container.is_running:
            return Result(command, 1, "", "error: the pod is not running\n")
        return pod.container.execute(command)

    def _run(self) -> None:
        started = set()
        while True:
            self.listed = {pod["metadata"]["uid"]: pod for pod in self.api.objects("pods").values()}
            self.secrets |= self.api.objects("secrets")  # a deleted one stays mounted
            for uid, manifest in self.listed.items():
                if uid not in started and "nodeName" in manifest["spec"]:
                    started.add(uid)
                    pod = self.pods[manifest["metadata"]["name"]] = Pod(self, manifest)
                    in_background(pod.run)
            self._route_service()
            time.sleep(PERIOD_S)

    def _route_service(self) -> None:
        if service := self.api.objects("services").get("cute"):
            targets = [
                f"{endpoint['addresses'][0]}:{part['ports'][0]['port']}"
                for part in self.api.objects("endpointslices", "apis/discovery.k8s.io/v1").values()
                if part["metadata"]["labels"]["kubernetes.io/service-name"] == "cute"
                for endpoint in part["endpoints"] or ()
                if endpoint["conditions"]["ready"]
            ]
            address = service["spec"]["clusterIP"], service["spec"]["ports"][0]["port"]
            self.network.forward("service", {address: sorted(targets)})


class Pod:
    """A pod with one container, from its start to its deletion."""

    def __init__(self, kubelet: Kubelet, manifest: dict[str, Any]) -> None:
        self._kubelet = kubelet
        self._name = manifest["metadata"]["name"]
        self._uid = manifest["metadata"]["uid"]
        self._path = f"api/v1/namespaces/{NAMESPACE}/pods/{self._name}"
        self._spec = manifest["spec"]
        (self._main,) = self._spec["containers"]
        self._folder = scratch(kubelet.folder / "pods", self._name)
        self._reported: object = None
        self._failed_probes = 0
        self._is_ready = False
        sources = {source["name"]: self._folder_of(source) for source in self._spec["volumes"]}
        mounts = [
            (sources[mount["name"]], mount["mountPath"], mount.get("readOnly", False))
            for mount in self._main["volumeMounts"]
        ]
        self.container = Container(
            kubelet.images[self._main["image"]],
            None,
            self._folder / "log",
            self._variables_from_secrets() | environment_of(self._main, self._name, NAMESPACE),
            [*mounts, (etc_folder(self._folder, NAMESPACE), "/etc", True)],
        )

    @property
    def is_ready_node(self) -> bool:
        return self._is_ready and "readinessProbe" in self._main and not self._is_deleted()

    def run(self) -> None:
        while not self._is_deleted():
            self._reconcile()
            time.sleep(PERIOD_S)
        if self.container.address:
            deadline = time.monotonic() + self._spec["terminationGracePeriodSeconds"]
            if "lifecycle" in self._main and self.container.is_running:
                self._run_stop_hook()
            self.container.stop(deadline - time.monotonic())
            self._kubelet.network.detach(self.container.address)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self._uid}}
        with suppress(HTTPStatusError):  # a finished pod is deleted without the kubelet
            self._kubelet.api.call("DELETE", self._path, options)

    def _variables_from_secrets(self) -> dict[str, str]:
        encoded: dict[str, str] = {}
        for source in self._main.get("envFrom", ()):
            encoded |= self._kubelet.secrets.get(source["secretRef"]["name"], {}).get("data", {})
        return {name: base64.b64decode(value).decode() for name, value in encoded.items()}

    def _run_stop_hook(self) -> None:
        # A container that keeps crashing may be just starting or ending.
        with suppress(ProcessLookupError, FileNotFoundError):
            result = self.container.execute(self._main["lifecycle"]["preStop"]["exec"]["command"])
            (self._folder / "hook.log").write_text(result.stdout + result.stderr)

    def _is_deleted(self) -> bool:
        manifest = self._kubelet.listed.get(self._uid)
        return manifest is None or "deletionTimestamp" in manifest["metadata"]

    def _reconcile(self) -> None:
        container = self.container
        command = self._main.get("command", ["cute"]) + self._main.get("args", ["node"])
        if not self._write_secrets():
            return
        if self._name in self._kubelet.powered_off:
            if container.address:
                self._kubelet.network.detach(container.address)
                container.kill()
                self._report("Running", is_ready=False)
                container.address = None
        elif container.address is None:
            container.address = self._kubelet.network.attach()
            container.start(command)
        elif container.is_running:
            self._report("Running", is_ready=self._probe(container.address))
        elif self._spec["restartPolicy"] == "Always":
            self._report("Running", is_ready=False)
            time.sleep(RESTART_DELAY_S)
            container.start(command)
        else:
            self._report("Failed" if container.process.returncode else "Succeeded", is_ready=False)

    def _probe(self, address: str) -> bool:
        rule = self._main.get("readinessProbe")
        if rule is None:
            return True
        time.sleep(rule["periodSeconds"] - PERIOD_S)
        if probe(self._main, "readinessProbe", address, rule["timeoutSeconds"]) == 200:
            self._failed_probes = 0
            return True
        self._failed_probes += 1
        return self._is_ready and self._failed_probes < rule["failureThreshold"]

    def _report(self, phase: str, *, is_ready: bool) -> None:
        address = self.container.address
        if self._reported == (phase, is_ready, address):
            return
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {
            "phase": phase,
            "podIP": address,
            "podIPs": [{"ip": address}],
            "conditions": [ready],
        }
        self._kubelet.api.call("PATCH", f"{self._path}/status", {"status": status})
        self._reported = phase, is_ready, address
        self._is_ready = is_ready

    def _folder_of(self, source: dict[str, Any]) -> Path:
        if reference := source.get("persistentVolumeClaim"):
            claim = self._kubelet.api.objects("persistentvolumeclaims")[reference["claimName"]]
            return folder_of_claim(self._kubelet.folder, claim)
        folder = volume(self._folder / source["name"])
        if reference := source.get("configMap"):
            found = self._kubelet.api.objects("configmaps").get(reference["name"], {"data": {}})
            for key, text in found["data"].items():
                (folder / key).write_text(text)
        return folder

    def _write_secrets(self) -> bool:
        """Update the files of mounted Secrets; return False if a required one is missing."""
        for source in self._spec["volumes"]:
            parts = source["projected"]["sources"] if "projected" in source else [source]
            for reference in (part["secret"] for part in parts if "secret" in part):
                secret = self._kubelet.secrets.get(reference.get("secretName") or reference["name"])
                data = secret["data"] if secret else {}
                paths = {item["key"]: item["path"] for item in reference.get("items", ())}
                is_complete = secret is not None and paths.keys() <= data.keys()
                if not is_complete and not reference.get("optional"):
                    return False
                for key in data.keys() & (paths or data).keys():
                    path = self._folder / source["name"] / paths.get(key, key)
                    replace_file(path, base64.b64decode(data[key]))
        return True
