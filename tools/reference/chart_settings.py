"""The names of the node settings, against which the Helm chart checks its value `settings`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cute_logger.node.config import SETTINGS

CHART_SETTINGS: Final = Path(__file__).parents[2] / "deploy/helm/files/settings.txt"


def chart_settings() -> str:
    return "".join(f"{name}\n" for name in SETTINGS)
