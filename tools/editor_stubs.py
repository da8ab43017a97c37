"""Write the stubs with which pyright, and editors that use it, see each class once.

The checkout's root is the package, so an absolute import finds a module through a link of the
editable install, and a relative import finds the file itself. Pyright takes those for two modules.
Each stub redirects an absolute import to the file. It lists no names, so edits do not outdate it.
"""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path


def write_stubs(root: Path) -> None:
    """Replace the stubs of the checkout at `root`."""
    settings = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["tool"]
    stubs = Path(settings["pyright"]["stubPath"], "cute_logger")
    shutil.rmtree(root / stubs, ignore_errors=True)
    for package in settings["setuptools"]["packages"]:
        names = package.split(".")[1:]
        folder = stubs.joinpath(*names)
        (root / folder).mkdir(parents=True, exist_ok=True)
        up_to_root = "." * (len(folder.parts) + 1)
        for source in root.joinpath(*names).glob("*.py"):
            module = names if source.stem == "__init__" else [*names, source.stem]
            stub = root / folder / f"{source.stem}.pyi"
            stub.write_text(f"from {up_to_root}{'.'.join(module)} import *\n")


if __name__ == "__main__":
    write_stubs(Path(__file__).parents[1])
