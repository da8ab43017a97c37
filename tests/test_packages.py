"""The wheel contains every package: an editable installation hides one that is not listed."""

from __future__ import annotations

import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]


def test_every_package_is_listed_for_the_wheel() -> None:
    listed = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    tops = {name.split(".")[1] for name in listed if "." in name}
    folders = {path.parent for top in tops for path in (ROOT / top).rglob("*.py")}
    found = {".".join(("cute_logger", *folder.relative_to(ROOT).parts)) for folder in folders}
    assert found - set(listed) == set()
