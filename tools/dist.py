"""Build the release packages and test the installed wheel: `make dist`.

Builds the source distribution, and the wheel from it. Then installs the wheel in a new environment
outside this checkout, and tests a failover and the web UI there. Needs only the standard library.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
DIST: Final = ROOT / "dist"
THE_PAGE: Final = """
import re, urllib.request

def test_a_node_serves_its_page_and_all_that_it_loads(cute_cluster):
    def get(path):
        return urllib.request.urlopen(cute_cluster.urls[0] + path).read().decode()
    files = re.findall(r'(?:src|href)="([^":]+)"', get("/"))
    assert files
    runbooks = re.findall(r'href="(runbooks/[^"]+)"', get("/docs/runbooks.md"))
    assert runbooks
    for file in files + [f"docs/{name}" for name in runbooks]:
        assert get("/" + file.lstrip("/"))
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        print("Building the source distribution and the wheel", flush=True)
        run(environment(folder / "builder", "build") / "pyproject-build", "--outdir", DIST, ROOT)
        (wheel,) = DIST.glob("*.whl")
        print(f"Testing {wheel.name} in a new environment: a failover and the web UI", flush=True)
        bin_ = environment(folder / "venv", wheel, "pytest")
        page = (ROOT / "docs/failover-tests.md").read_text()
        examples = re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
        example = next(text for text in examples if "kill_leader" in text)
        (folder / "test_installed.py").write_text(example + THE_PAGE)
        run(bin_ / "pytest", "-q", "test_installed.py", cwd=folder)
    print("Built and tested:", *sorted(DIST.iterdir()), sep="\n")


def environment(folder: Path, *packages: str | Path) -> Path:
    """Create a virtual environment with `packages`; return its `bin` folder."""
    run(sys.executable, "-m", "venv", folder)
    run(folder / "bin/pip", "install", "--quiet", "--disable-pip-version-check", *packages)
    return folder / "bin"


def run(*command: str | Path, cwd: Path | None = None) -> None:
    subprocess.run(command, check=True, cwd=cwd)


if __name__ == "__main__":
    main()
