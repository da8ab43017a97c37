"""The documentation builds, and has no broken links."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from tools import site
from tools.reference.pages import PAGES

VERSION = re.compile(r"(?<![\d.])0\.\d\.0\b|feature\s+level(?:\]\(\S+\))?\s+\d", re.IGNORECASE)


@pytest.mark.timeout(900)  # seconds where nothing else runs
def test_links_hold_and_each_page_of_the_menu_is_in_llms_txt() -> None:
    site.main()
    pages = re.findall(r"\]\((\S+)\)", (site.SITE / "llms.txt").read_text())
    assert len(pages) > 20
    assert all((site.SITE / page).exists() for page in pages)
    assert not [*dead_links()]  # Zensical looks at those to pages alone


def test_only_the_upgrade_guide_names_a_release_or_a_feature_level() -> None:
    found = (
        site.ROOT / "README.md",
        *site.ROOT.glob("docs/**/*.md"),
        *site.ROOT.glob("deploy/*.md"),
    )
    pages = {*found} - {*PAGES, site.ROOT / "docs/upgrading.md"}
    assert len(pages) > 40
    assert not [(page, each) for page in pages for each in VERSION.findall(page.read_text())]


def dead_links() -> Iterator[tuple[Path, str]]:
    for page in site.SITE.rglob("index.html"):
        for link in re.findall(r'<a [^>]*href="([^"]+)"', page.read_text()):
            url = urlsplit(link)
            target = page.parent / unquote(url.path)
            if not (url.scheme or (target / "index.html" if target.is_dir() else target).exists()):
                yield page, link
