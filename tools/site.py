"""The repository's pages as a site in build/site, without internet: `make site`.

They are laid into build/pages as they lie here, so that a link means the same in both places.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
PAGES: Final = ROOT / "build" / "pages"
SITE: Final = ROOT / "build" / "site"
PARTS: Final = ("*.md", "*.svg", "docs", "deploy", "tests/examples")


def main() -> None:
    """Build the site. Raises CalledProcessError if a link on any page leads nowhere."""
    shutil.rmtree(PAGES, ignore_errors=True)
    listed = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *PARTS)
    for name in subprocess.check_output(listed, cwd=ROOT, text=True).split("\0"):
        if name and (ROOT / name).exists():
            (PAGES / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, PAGES / name)
    subprocess.run(
        (sys.executable, "-m", "zensical", "build", "--strict", "--clean"), cwd=ROOT, check=True
    )
    shutil.copytree(PAGES, SITE, dirs_exist_ok=True)  # what llms.txt leads to
    (SITE / "llms.txt").write_text("\n".join(llms_txt()) + "\n")


def llms_txt() -> Iterator[str]:
    """Yield the lines of https://llmstxt.org: each page of the menu, and what is on it."""
    project = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]
    yield f"# {project['site_name']}\n\n> {project['site_description']}"
    for group in project["nav"]:
        ((title, pages),) = group.items()
        if isinstance(pages, str):
            yield f"\n- [{title}]({pages})"
            continue
        yield f"\n## {title}\n"
        for entry in pages:
            ((name, page),) = entry.items()
            yield f"- [{name}]({page}): {sections(PAGES / page)}".removesuffix(": ")


def sections(page: Path) -> str:
    return ", ".join(re.findall(r"^## (.+)$", page.read_text(), re.MULTILINE))


if __name__ == "__main__":
    main()
