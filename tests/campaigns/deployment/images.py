"""The file systems of containers: the Dockerfile's image, or without buildah a checkout."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Final

from support.pods import image_environment

USER: Final = 10001
CACHE: Final = Path("/var/cache/cute-deployment")
DOCKERFILE: Final = "deploy/docker/Dockerfile"
PIP_SETTINGS: Final = ("/etc/pip.conf", "/etc/ssl/certs/ca-certificates.crt")
"""Files of this machine that the build's commands see. They do not become part of the image."""


class BuiltImage:
    """The result of a checkout's Dockerfile. Checkouts with the same sources share it."""

    def __init__(self, checkout: Path) -> None:
        self._checkout = checkout
        self._folder = CACHE / context_digest(checkout)
        self._root = self._folder / "root"
        self._config = self._folder / "config.json"

    def prepare(self) -> None:
        """Build the image unless it is in the cache. A build needs the network."""
        self._folder.mkdir(parents=True, exist_ok=True)
        with (self._folder / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not self._config.exists():
                self._unpack(self._build())

    def environment(self) -> dict[str, str]:
        variables = json.loads(self._config.read_text())["Env"]
        return dict(variable.split("=", 1) for variable in variables)

    def mount_options(self, etc: Path, volumes: list[str]) -> list[str]:
        """Return bubblewrap's options, including `volumes`. The files of `etc` appear in /etc."""
        options = []
        for path in self._root.iterdir():
            if path.is_symlink():
                options += ["--symlink", str(path.readlink()), f"/{path.name}"]
            elif path.name not in ("dev", "etc", "proc"):
                options += ["--ro-bind", str(path), f"/{path.name}"]
        # Unlike a mount of a single file, a link still works after that file is replaced.
        links = {}
        for source, target in ((self._root / "etc", "/.image-etc"), (etc, "/.own-etc")):
            options += ["--ro-bind", str(source), target]
            links |= {f"/etc/{path.name}": f"{target}/{path.name}" for path in source.iterdir()}
        options += ["--dir", "/etc"]
        for link, target in links.items():
            options += ["--symlink", target, link]
        return [*options, *volumes]

    def initialize_volume(self, volume: Path, target: str) -> None:
        """Give a new volume the owner and mode of the folder `target`, as Docker does."""
        folder = self._root / target.lstrip("/")
        if folder.exists():
            status = folder.stat()
            os.chown(volume, status.st_uid, status.st_gid)
            shutil.copymode(folder, volume)

    def _build(self) -> str:
        name = f"localhost/cute-deployment:{self._folder.name}"
        command = ["buildah", "build", "--layers", "--isolation=chroot", f"--tag={name}"]
        command += [f"--volume={path}:{path}:ro" for path in PIP_SETTINGS if Path(path).exists()]
        subprocess.run([*command, f"--file={DOCKERFILE}", "."], cwd=self._checkout, check=True)
        return name

    def _unpack(self, name: str) -> None:
        config = json.loads(_buildah("inspect", "--type=image", name))["OCIv1"]["config"]
        # The stand-ins for Docker and the kubelet assume these.
        assert config["User"] == f"{USER}:{USER}", config
        assert (config["Entrypoint"], config["Cmd"]) == (["cute"], ["node"]), config
        shutil.rmtree(self._root, ignore_errors=True)  # left by an interrupted run
        container = _buildah("from", "--pull-never", name)
        try:
            subprocess.run(["cp", "-a", _buildah("mount", container), self._root], check=True)
        finally:
            _buildah("rm", container)
        self._config.write_text(json.dumps(config))


class InstalledCheckout:
    """A checkout that is installed in its `.venv`, with this machine's programs and libraries."""

    def __init__(self, checkout: Path) -> None:
        self._checkout = checkout
        self._python = checkout / ".venv/bin/python"

    def prepare(self) -> None:
        """Write the bytecode that an image has. A container cannot, and would start slowly."""
        script = (
            "import compileall, cute_logger.node.node, rich.progress\n"
            "compileall.compile_dir(cute_logger.__path__[0], quiet=1)"
        )
        subprocess.run([self._python, "-Pc", script], check=True)

    def environment(self) -> dict[str, str]:
        path = f"{self._python.parent}:/usr/bin:/bin"
        return {"PATH": path, "LANG": "C.UTF-8", **image_environment(self._checkout)}

    def mount_options(self, etc: Path, volumes: list[str]) -> list[str]:
        options = [*volumes, "--ro-bind", str(etc), "/etc"]  # first: the checkout may be in /tmp
        prefix = self._python.resolve().parents[1]
        for path in map(Path, ("/usr", "/bin", "/lib", "/lib64", prefix, self._checkout)):
            options += ["--dir", str(path.parent), "--ro-bind-try", str(path), str(path)]
        return options

    def initialize_volume(self, volume: Path, target: str) -> None:
        (folders,) = re.findall(r"RUN install (.*)", (self._checkout / DOCKERFILE).read_text())
        if target in ("/tmp", *folders.split()):
            os.chown(volume, USER, USER)


Image = BuiltImage | InstalledCheckout


def can_build() -> bool:
    return shutil.which("buildah") is not None


@cache
def image_of(checkout: Path) -> Image:
    return BuiltImage(checkout) if can_build() else InstalledCheckout(checkout)


def context_digest(checkout: Path) -> str:
    """Return a hash of the Dockerfile and of the files that it can copy."""
    rules = f"{DOCKERFILE}.dockerignore"
    included = re.findall(r"(?m)^!(.*)", (checkout / rules).read_text())
    digest = hashlib.sha256()
    for name in (DOCKERFILE, rules, *included):
        top = checkout / name
        for path in sorted([top, *top.rglob("*")]):
            if path.is_file() and "__pycache__" not in path.parts:
                digest.update(bytes(path.relative_to(checkout)))
                digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]


def _buildah(*arguments: str) -> str:
    return subprocess.check_output(["buildah", *arguments], text=True).strip()
