"""Regenerate the reference pages: `make docs`."""

from __future__ import annotations

from .alert_rules import CHART_ALERTS, RULES, chart_alerts, prometheus_rule
from .chart_settings import CHART_SETTINGS, chart_settings
from .pages import PAGES

for path, make in PAGES.items():
    path.write_text(make())
RULES.write_text(prometheus_rule())
CHART_ALERTS.write_text(chart_alerts())
CHART_SETTINGS.write_text(chart_settings())
