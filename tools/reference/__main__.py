"""Regenerate the reference pages: `make docs`."""

from __future__ import annotations

from .pages import PAGES

for path, make in PAGES.items():
    path.write_text(make())
