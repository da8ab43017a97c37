"""Regenerate the reference pages: `make docs`."""

from __future__ import annotations

from .alert_rules import RULES, prometheus_rule
from .pages import PAGES

for path, make in PAGES.items():
    path.write_text(make())
RULES.write_text(prometheus_rule())
