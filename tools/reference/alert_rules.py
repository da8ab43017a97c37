"""The alerts as a PrometheusRule: Kustomize cannot include a plain rule file in an object."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Final

_DEPLOY: Final = Path(__file__).parents[2] / "deploy"
RULES: Final = _DEPLOY / "kubernetes/components/monitoring/rules.yaml"
_HEAD: Final = """\
# Generated from deploy/monitoring/alerts.yaml by `make docs`.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: cute
spec:
"""


def prometheus_rule() -> str:
    """Return the content of the file `RULES`."""
    return _HEAD + textwrap.indent((_DEPLOY / "monitoring/alerts.yaml").read_text(), "  ")
