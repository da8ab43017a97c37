"""Build the manual as a static site in build/site, offline: `make site`.

The pages are copied to build/pages with the repository's layout, so links work in both places.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TypeAlias

from markdown_it import MarkdownIt

ROOT: Final = Path(__file__).parents[1]
PAGES: Final = ROOT / "build" / "pages"
SITE: Final = ROOT / "build" / "site"
PARTS: Final = ("*.md", "*.svg", "docs", "deploy", "examples", "tests/examples")
LINKED_SOURCE: Final = re.compile(r"(?<=\]\()[\w/]+\.py(?=\))")
"""A link from ARCHITECTURE.md to a source file, which the site then includes."""

Menu: TypeAlias = list[dict[str, "str | Menu"]]


def main() -> None:
    """Build the site. Raises CalledProcessError if any page has a broken link."""
    shutil.rmtree(PAGES, ignore_errors=True)
    listed = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *PARTS)
    names = subprocess.check_output(listed, cwd=ROOT, text=True).split("\0")
    for name in (*names, *LINKED_SOURCE.findall((ROOT / "ARCHITECTURE.md").read_text())):
        if name and (ROOT / name).exists():
            (PAGES / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, PAGES / name)
    for page in PAGES.rglob("*.md"):
        page.write_text(with_wide_lists(page.read_text()))
    subprocess.run(
        (sys.executable, "-m", "zensical", "build", "--strict", "--clean"), cwd=ROOT, check=True
    )
    shutil.copytree(PAGES, SITE, dirs_exist_ok=True)  # llms.txt links to the sources
    (SITE / "llms.txt").write_text("\n".join(llms_txt()) + "\n")


def with_wide_lists(text: str) -> str:
    """Rewrite a page's lists so that Zensical's parser, Python-Markdown, reads them as CommonMark.

    It needs an item's content indented by four columns, whatever the width of the marker, and a
    blank line after an item that contains one.
    """
    lines = text.split("\n")
    items = [each for each in MarkdownIt().parse(text) if each.type == "list_item_open"]
    needs_blank = set()
    for item in reversed(items):  # inner items first
        assert item.map is not None
        first, end = item.map
        marker = re.match(r"( *)(\d+\.|[-*+]) +", lines[first])
        if marker is None:  # in a quotation
            continue
        start, width = marker[1] + f"{marker[2]} ".ljust(4), marker.end()
        lines[first] = start + lines[first][width:]
        for number in range(first + 1, end):
            if lines[number].startswith(" " * width):
                lines[number] = " " * len(start) + lines[number][width:]
        if lines[end - 1] and "" in lines[first:end]:
            needs_blank.add(end - 1)
    for number in needs_blank:
        lines[number] += "\n"
    return "\n".join(lines)


def llms_txt() -> Iterator[str]:
    """Yield the lines of https://llmstxt.org: each page in the menu, with its headings."""
    project = tomllib.loads((ROOT / "zensical.toml").read_text())["project"]
    yield f"# {project['site_name']}\n\n> {project['site_description']}"
    for group in project["nav"]:
        ((title, pages),) = group.items()
        if isinstance(pages, str):
            yield f"\n- [{title}]({pages})"
            continue
        yield f"\n## {title}\n"
        for name, page in menu_pages(pages):
            yield f"- [{name}]({page}): {sections(PAGES / page)}".removesuffix(": ")


def menu_pages(menu: Menu) -> Iterator[tuple[str, str]]:
    """Yield the title and path of each page in a menu, including its submenus."""
    for entry in menu:
        ((title, target),) = entry.items()
        if isinstance(target, str):
            yield title, target
        else:
            yield from menu_pages(target)


def sections(page: Path) -> str:
    return ", ".join(re.findall(r"^## (.+)$", page.read_text(), re.MULTILINE))


if __name__ == "__main__":
    main()
