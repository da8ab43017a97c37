"""A stand-in for the manual's `docker` commands. The real Compose reads the files."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from .containers import Container, Result, replace_file, scratch
from .images import image_of
from .network import Network
from .terminal import wait_for


class Engine:
    def __init__(self, network: Network, folder: Path, source: Path) -> None:
        self.source = source
        """The checkout from which the next image is built."""
        self.containers: dict[str, Container] = {}
        self.volumes = folder / "volumes"
        self._specs: dict[str, Any] = {}
        self._image = source
        self._network = network
        self._folder = folder / "containers"
        self._etc = scratch(self._folder, "etc")
        self._publish()

    def docker(self, folder: Path, arguments: list[str]) -> Result:
        output = ""
        match arguments:
            case ["compose", "config", *options]:
                output = _config(folder, *options)
            case ["build", *_] | ["compose", "build"]:
                self._image = self.source
            case ["compose", "up", "--detach", *words]:
                self._up(folder, words)
            case ["compose", "run", "--rm", *words]:
                return self._run(folder, words)
            case ["compose", "exec", name, *command]:
                return self.containers[name].execute(command)
            case ["compose", "cp", source, target]:
                name, path = source.split(":")
                content = self.containers[name].execute(["cat", path]).stdout
                (folder / target / Path(path).name).write_text(content)
            case ["compose", "ps", "--quiet", name]:
                output = (
                    name if name in self.containers and self.containers[name].is_running else ""
                )
            case ["compose", "rm", "--stop", "--force", *names] | ["compose", "stop", *names]:
                self._remove(names)
            case ["compose", "--profile", "*", "down"]:
                self._remove(self.containers)
            case ["volume", "ls", "--quiet"]:
                output = "\n".join(path.name for path in self.volumes.iterdir())
            case ["volume", "rm", "--force", *names] | ["volume", "rm", *names]:
                self._remove_volumes(names, may_be_missing="--force" in arguments)
            case _:
                raise NotImplementedError(arguments)
        return Result(arguments, 0, output, "")

    def reboot(self) -> None:
        """Stop all containers, and start those again whose restart policy says so."""
        stopped = dict(self.containers)
        self._remove(stopped)
        for name, container in stopped.items():
            policies = {"always", "unless-stopped"}
            if container.process.returncode != 0:
                policies.add("on-failure")
            if self._specs[name].get("restart") in policies:
                self._start(name, self._specs[name])

    def _up(self, folder: Path, words: list[str]) -> None:
        names = [word for word in words if not word.startswith("--")]
        services = _services(folder, *names)
        changed = [
            name
            for name in names or services
            if name in services and name != "secrets" and not self._is_current(name, services[name])
        ]
        self._remove(changed)
        if "secrets" in names or "--no-deps" not in words:
            result = self._run(folder, ["secrets"])
            assert result.returncode == 0, result.stderr
        for name in changed:
            self._start(name, services[name])
        if "--wait" in words:
            wait_for(lambda: all(map(self._is_healthy, names)), "healthy containers")

    def _is_current(self, name: str, spec: dict[str, Any]) -> bool:
        container = self.containers.get(name)
        if container is None or not container.is_running:
            return False
        return container.image == self._image and self._specs[name] == spec

    def _is_healthy(self, name: str) -> bool:
        _, *command = self._specs[name]["healthcheck"]["test"]
        try:
            return self.containers[name].execute(command).returncode == 0
        except ProcessLookupError:
            return False

    def _run(self, folder: Path, words: list[str]) -> Result:
        overrides = {}
        if words[0] == "-T":
            words = words[1:]
        if words[0] == "--entrypoint":
            overrides["entrypoint"] = [words[1]]
            words = words[2:]
        name, *command = words
        if command:
            overrides["command"] = command
        spec = _services(folder, name)[name] | overrides
        container = self._create(name, spec)
        result = container.run(_command_of(spec))
        self._network.detach(str(container.address))
        return result

    def _start(self, name: str, spec: dict[str, Any]) -> None:
        self._specs[name] = spec
        self.containers[name] = self._create(name, spec)
        self._publish()
        self.containers[name].start(_command_of(spec))

    def _create(self, name: str, spec: dict[str, Any]) -> Container:
        own = scratch(self._folder, name)
        mounts = [(self._etc, "/etc", True)]
        for mount in spec["volumes"]:
            source = self.volumes / f"cute_{mount['source']}"
            if not source.exists():
                source.mkdir(parents=True)
                image_of(self._image).initialize_volume(source, mount["target"])
            mounts.append((source, mount["target"], mount.get("read_only", False)))
        for mount in spec.get("tmpfs", ()):
            target, _, _ = mount.partition(":")
            mounts.append((scratch(own, "tmpfs"), target, False))
        return Container(
            self._image,
            self._network.attach(),
            own / "log",
            spec.get("environment", {}),
            mounts,
            spec.get("working_dir", "/"),
            spec.get("init", False),
        )

    def _remove(self, names: Iterable[str]) -> None:
        removed = [self.containers.pop(name) for name in self.containers.keys() & set(names)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda container: container.stop(75), removed))
        self._publish()
        for container in removed:
            self._network.detach(str(container.address))

    def _remove_volumes(self, names: list[str], *, may_be_missing: bool) -> None:
        used = {source.name for each in self.containers.values() for source, _, _ in each.mounts}
        assert used.isdisjoint(names), "the volume is in use"
        for name in names:
            shutil.rmtree(self.volumes / name, ignore_errors=may_be_missing)

    def _publish(self) -> None:
        """Update the containers' host names and published ports."""
        hosts = "".join(f"{each.address} {name}\n" for name, each in self.containers.items())
        replace_file(self._etc / "hosts", f"127.0.0.1 localhost\n{hosts}".encode())
        routes = {
            (port["host_ip"], int(port["published"])): [f"{container.address}:{port['target']}"]
            for name, container in self.containers.items()
            for port in self._specs[name].get("ports", ())
        }
        self._network.forward("docker", routes)


def _config(folder: Path, *options: str) -> str:
    return subprocess.check_output(["docker-compose", "config", *options], cwd=folder, text=True)


def _services(folder: Path, *names: str) -> dict[str, Any]:
    """Return the named or else the active services, except those with other projects' images."""
    services = json.loads(_config(folder, "--format", "json", *names))["services"]
    return {
        name: spec for name, spec in services.items() if spec["image"].startswith("cute-logger")
    }


def _command_of(spec: dict[str, Any]) -> list[str]:
    return [*(spec["entrypoint"] or ["cute"]), *(spec["command"] or ["node"])]
