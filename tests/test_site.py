"""The documentation builds, and has no broken links."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from html.parser import HTMLParser
from itertools import zip_longest
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt

from support.releases import NO_HISTORY, RELEASES
from tools import site
from tools.reference.pages import PAGES

pytestmark = pytest.mark.pages

VERSION = re.compile(
    r"(?<!aiokafka )(?<![\d.])0\.\d+\.0\b|feature\s+level(?:\]\(\S+\))?\s+\d", re.IGNORECASE
)
COMMIT = re.compile(r"\b[0-9a-f]{7,40}\b")
UPGRADE_PAGES = "docs/upgrading.md", "docs/reference/older-releases.md"


@pytest.fixture(scope="module")
def built() -> None:
    if not (site.ROOT / ".git").exists():  # the site has the files that Git lists
        pytest.skip(NO_HISTORY)
    site.main()


class Outline(HTMLParser):
    """The code blocks and list items of a page, each with the numbers of its enclosing items."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self.parts: list[tuple[tuple[int | None, ...], str]] = []
        self._numbers: list[int | None] = []
        self._text = ""
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in ("ol", "ul"):
            self._numbers.append(int(dict(attrs).get("start", 1)) - 1 if tag == "ol" else None)
        elif tag == "li":
            if self._numbers[-1] is not None:
                self._numbers[-1] += 1
            self.parts.append((tuple(self._numbers), "an item"))
        elif tag == "pre":
            self._text = ""

    def handle_data(self, data: str) -> None:
        self._text += data

    def handle_endtag(self, tag: str) -> None:
        if tag in ("ol", "ul"):
            self._numbers.pop()
        elif tag == "pre":
            self.parts.append((tuple(self._numbers), self._text.rstrip().expandtabs(4)))


def test_site_has_the_code_blocks_and_list_numbers_of_the_source(built: None) -> None:
    names = [page.relative_to(site.PAGES) for page in site.PAGES.rglob("*.md")]
    assert len(names) > 60
    markdown, differences = MarkdownIt().enable("table"), []
    for name in sorted(names):
        folder = name.parent if name.stem == "README" else name.with_suffix("")
        html = (site.SITE / folder / "index.html").read_text()
        shown = Outline(html[html.index("<article") : html.index("</article>")]).parts
        written = Outline(markdown.render((site.ROOT / name).read_text())).parts
        pairs = [(one, other) for one, other in zip_longest(written, shown) if one != other]
        differences += [f"{name}: expected {one}, got {other}" for one, other in pairs[:1]]
    assert not differences, "\n".join(differences)


def test_links_hold_and_each_page_of_the_menu_is_in_llms_txt(built: None) -> None:
    pages = re.findall(r"\]\((\S+)\)", (site.SITE / "llms.txt").read_text())
    assert len(pages) > 20
    assert all((site.SITE / page).exists() for page in pages)
    assert not [*dead_links()]  # Zensical looks at those to pages alone


def test_only_the_pages_on_upgrades_name_a_release_or_a_feature_level() -> None:
    found = (
        site.ROOT / "README.md",
        *site.ROOT.glob("docs/**/*.md"),
        *site.ROOT.glob("deploy/*.md"),
    )
    pages = {*found} - {*PAGES, *(site.ROOT / page for page in UPGRADE_PAGES)}
    assert len(pages) > 40
    named = [(page.name, each) for page in pages for each in VERSION.findall(page.read_text())]
    assert not named


def test_the_manual_describes_its_own_checkout() -> None:
    version = tomllib.loads((site.ROOT / "pyproject.toml").read_text())["project"]["version"]
    changelog = (site.ROOT / "CHANGELOG.md").read_text()
    assert re.findall(r"^## ([\d.]+)", changelog, re.MULTILINE) == [version]
    assert "unreleased" not in changelog.lower()
    assert not COMMIT.findall((site.ROOT / "docs/install.md").read_text())


def test_the_upgrade_guide_names_the_previous_release_and_its_commit() -> None:
    previous = RELEASES[-1]
    upgrading = (site.ROOT / "docs/upgrading.md").read_text()
    assert re.findall(r"previous release\*\*, which is ([\d.]+)\.", upgrading) == [previous.version]
    assert COMMIT.findall(upgrading) == [previous.commit]


def dead_links() -> Iterator[tuple[Path, str]]:
    for page in site.SITE.rglob("index.html"):
        for link in re.findall(r'<a [^>]*href="([^"]+)"', page.read_text()):
            url = urlsplit(link)
            target = page.parent / unquote(url.path)
            if not (url.scheme or (target / "index.html" if target.is_dir() else target).exists()):
                yield page, link
