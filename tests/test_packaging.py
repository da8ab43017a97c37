"""The installed package matches this checkout completely."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

import cute_logger.client
from support.machines import PACKAGES, ROOT
from support.releases import BY_VERSION

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("package", PACKAGES)
def test_every_module_is_installed_as_it_is_here(package: str) -> None:
    """A module added since the last `pip install -e .` is missing until that is run again."""
    module = importlib.import_module(f"cute_logger.{package}")
    assert module.__file__ is not None
    installed = Path(module.__file__).parent
    sources = [*(ROOT / package).rglob("*.py"), *(ROOT / package / "ui").rglob("*.*")]
    for source in sorted(sources):
        copy = installed / source.relative_to(ROOT / package)
        assert copy.exists(), f"{copy} is missing: run pip install -e . again"
        assert copy.read_bytes() == source.read_bytes(), copy


def test_every_folder_of_code_is_listed_for_the_wheel() -> None:
    listed = (ROOT / "pyproject.toml").read_text()
    for package in PACKAGES:
        for init in (ROOT / package).rglob("__init__.py"):
            name = ".".join(("cute_logger", *init.parent.relative_to(ROOT).parts))
            assert f'"{name}",' in listed, name


def test_client_names_are_lazily_exported_from_the_package() -> None:
    script = "import cute_logger, sys; print('cute_logger.client' in sys.modules)"
    told = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert told.stdout == b"False\n"
    for name in cute_logger.client.__all__:
        assert getattr(cute_logger, name) is getattr(cute_logger.client, name)
    with pytest.raises(AttributeError, match="Cleint"):
        cute_logger.Cleint  # type: ignore[attr-defined]  # noqa: B018


def test_version_is_not_a_released_one() -> None:
    assert PROJECT["version"] not in BY_VERSION, "raise it"


def names_of(requirements: list[str]) -> set[str]:
    return {re.split(r"[^\w.-]", each)[0].lower().replace(".", "-") for each in requirements}


PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
NEEDED = names_of(PROJECT["dependencies"])
(OF_CLIENTS,) = re.findall(
    "^    pip install (aio.*)", (ROOT / "docs/reference/platforms.md").read_text(), re.MULTILINE
)
OF_NODES = NEEDED - names_of(OF_CLIENTS.split())


def test_client_needs_no_server_dependencies() -> None:
    script = (
        f"import sys; sys.modules.update(dict.fromkeys({sorted(OF_NODES)}))\n"
        "from cute_logger import Client\n"
        "Client('localhost:1').close()\n"
        "import cute_logger.testing.plugin\n"
        "from cute_logger.commands.cli import command\n"
        "command()"
    )
    told = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert told.returncode == 1
    assert told.stderr == (
        b"cute: nodes and their tools need click: install the package with its extra node\n"
    )


def test_missing_cryptography_is_blamed_on_certs_alone() -> None:
    from cute_logger.commands.cli import missing_dependency_message

    message = missing_dependency_message(ModuleNotFoundError(name="cryptography"))
    assert message.startswith("`cute certs` needs cryptography: install")


def test_creating_a_client_imports_no_slow_modules() -> None:
    """Importing aiohttp takes as long as all other imports together, and crc32c a fifth of that."""
    script = (
        "from cute_logger import Client; Client('localhost:1').close()\n"
        "import sys; print({'aiohttp', 'crc32c'} & {*sys.modules})"
    )
    told = subprocess.run([sys.executable, "-c", script], capture_output=True, check=True)
    assert told.stdout == b"set()\n"


def test_build_context_of_the_image_has_the_target_of_every_link() -> None:
    """The wheel is built without a dangling link, and without an error."""
    rules = (ROOT / "deploy/docker/Dockerfile.dockerignore").read_text().split()
    included = [ROOT.resolve() / rule[1:] for rule in rules if rule.startswith("!")]
    links = [path for folder in included for path in folder.rglob("*") if path.is_symlink()]
    assert links
    for link in links:
        assert any(link.resolve().is_relative_to(path) for path in included), link


def test_the_image_has_every_dependency() -> None:
    locked = (ROOT / "deploy/docker/requirements.txt").read_text()
    wanted = NEEDED | names_of(PROJECT["optional-dependencies"]["node"])
    assert wanted <= set(re.findall(r"^([\w-]+)==", locked, re.MULTILINE))


def test_the_image_has_the_versions_that_the_tests_run() -> None:
    dockerfile = (ROOT / "deploy/docker/Dockerfile").read_text()
    (python,) = set(re.findall(r"python:(3\.\d+)", dockerfile))
    image = {
        "python_version": python,
        "python_full_version": f"{python}.0",
        "sys_platform": "linux",
        "platform_machine": "x86_64",
    }
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    tested = {
        f"{pin.name}{pin.specifier}" for pin in pins if not pin.marker or pin.marker.evaluate(image)
    }
    locked = (ROOT / "deploy/docker/requirements.txt").read_text()
    installed = set(re.findall(r"^[^\s#]\S*", locked, re.MULTILINE))
    assert any(pin.startswith("botocore==") for pin in installed)
    assert installed - tested == set(), "pin the image's versions again: see CONTRIBUTING.md"


def test_constraints_pin_every_dependency_on_every_supported_python() -> None:
    """Parsing fails for a line that names an index."""
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if not line.startswith("#")]
    extras = PROJECT["optional-dependencies"]
    needed = PROJECT["dependencies"] + extras["test-core"] + extras["test"] + extras["dev"]
    versions = re.findall(r"Python :: (3\.\d+)", str(PROJECT["classifiers"]))
    assert PROJECT["requires-python"] == f">={versions[0]}"
    for version in versions:
        python = {"python_version": version, "python_full_version": f"{version}.0"}
        pinned = {
            pin.name: str(pin.specifier).removeprefix("==")
            for pin in pins
            if not pin.marker or pin.marker.evaluate(python)
        }
        for each in map(Requirement, needed):
            if each.name != PROJECT["name"] and (not each.marker or each.marker.evaluate(python)):
                pin = pinned.get(*names_of([each.name]), "0")
                assert pin in each.specifier, f"{each} on {version}: run `make constraints`"
