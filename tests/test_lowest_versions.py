"""The package works with the lowest allowed version of every dependency, those of extras included.

It is built from the files that the container image's build gets, so this tests that package, too.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import distributions
from pathlib import Path
from urllib.request import Request, urlopen

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from support.package_indexes import pip_settings
from support.ports import free_ports
from support.skips import require_programs

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
DEVELOPMENT_EXTRAS = {
    "contract",
    "dev",
    "docs",
    "fuzz",
    "profile",
    "pyright",
    "spark",
    "test",
    "test-core",
}
NO_WHEELS = {"pysyncobj"}
VERSION = PROJECT["requires-python"].removeprefix(">=")
"""The Python under test; only the oldest one has wheels of every lower bound."""
IS_OWN_PYTHON = sys.version.startswith(f"{VERSION}.")
PYTHON = sys.executable if IS_OWN_PYTHON else f"python{VERSION}"


def run(*command: str | Path, **options: object) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def requirements() -> list[Requirement]:
    """Return the requirements of a user's installation."""
    extras = PROJECT["optional-dependencies"]
    texts = [text for name in extras.keys() - DEVELOPMENT_EXTRAS for text in extras[name]]
    markers = {"python_version": VERSION}
    return [
        each
        for each in map(Requirement, PROJECT["dependencies"] + texts)
        if each.name != PROJECT["name"] and (each.marker is None or each.marker.evaluate(markers))
    ]


def copy_image_context(target: Path) -> None:
    """Copy the files that `Dockerfile.dockerignore` admits to the image's build context."""
    everything, *rules, caches = (
        (ROOT / "deploy/docker/Dockerfile.dockerignore").read_text().split()
    )
    assert (everything, caches) == ("*", "**/__pycache__")
    for name in (rule.removeprefix("!") for rule in rules):
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(
                ROOT / name, target / name, ignore=shutil.ignore_patterns("__pycache__")
            )
        else:
            shutil.copy(ROOT / name, target / name)


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_programs(PYTHON)
    folder = tmp_path_factory.mktemp("lowest")
    copy_image_context(folder / "context")
    options, variables = pip_settings()
    uv = pytest.importorskip("uv").find_uv_bin()
    run(uv, "venv", "--no-project", "--python", PYTHON, folder / "venv")
    run(
        *(uv, "pip", "install", "--python", folder / "venv/bin/python", *options),
        *(f"--only-binary={each.name}" for each in requirements() if each.name not in NO_WHEELS),
        *("--resolution", "lowest-direct", folder / "context", *map(str, requirements())),
        cwd=folder,
        env=os.environ | variables,
    )
    return folder / "venv"


@pytest.fixture
def object_storage() -> Iterator[dict[str, str]]:
    """Environment variables that point to an S3 server with the bucket `bucket`."""
    (port,) = free_ports(1)
    server = pytest.importorskip("moto.server").ThreadedMotoServer("127.0.0.1", port, verbose=False)
    server.start()
    url = f"http://127.0.0.1:{port}"
    urlopen(Request(f"{url}/bucket", method="PUT")).close()
    yield {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    server.stop()


def test_every_lower_bound_can_be_installed(environment: Path) -> None:
    (packages,) = environment.glob("lib/*/site-packages")
    found = distributions(path=[str(packages)])
    installed = {canonicalize_name(each.name): Version(each.version) for each in found}
    lowest = {
        canonicalize_name(each.name): Version(bound.version)
        for each in requirements()
        for bound in each.specifier
        if bound.operator in (">=", "==")
    }
    assert len(lowest) == len({each.name for each in requirements()})
    assert {name: installed[name] for name in lowest} == lowest


def test_package_of_the_image_has_every_file(environment: Path) -> None:
    (package,) = environment.glob("lib/*/site-packages/cute_logger")
    patterns = ("*.py", "py.typed", "docs/runbooks.md", "docs/runbooks/*", "node/ui/**/*")
    wanted = [path.relative_to(ROOT) for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in wanted if not (package / path).exists()] == []


def test_smoke_test_passes(
    environment: Path, object_storage: dict[str, str], tmp_path: Path
) -> None:
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("CUTE_", "PYTHON"))
    }
    script = ROOT / "tests/builds/smoke.py"
    ports = map(str, free_ports(2))
    run(environment / "bin/python", script, *ports, cwd=tmp_path, env=kept | object_storage)
