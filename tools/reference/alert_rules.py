"""Copies of the alerts for Kubernetes.

Kustomize cannot include a plain rule file in an object, and a chart reads only its own files.
"""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Final

_DEPLOY: Final = Path(__file__).parents[2] / "deploy"
RULES: Final = _DEPLOY / "kubernetes/components/monitoring/rules.yaml"
CHART_ALERTS: Final = _DEPLOY / "helm/files/alerts.yaml"
_ALERTS: Final = _DEPLOY / "monitoring/alerts.yaml"
_NOTE: Final = "# Generated from deploy/monitoring/alerts.yaml by `make docs`.\n"
_HEAD: Final = """\
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cute
spec:
"""


def prometheus_rule() -> str:
    """Return the content of the file `RULES`."""
    return _NOTE + _HEAD + textwrap.indent(_ALERTS.read_text(), "  ")


def chart_alerts() -> str:
    """Return the content of the file `CHART_ALERTS`."""
    return _NOTE + _ALERTS.read_text()
