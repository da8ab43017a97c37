"""Find the system programs that tests need. This module does not import pytest."""

from __future__ import annotations

import shutil
from typing import Final

MISSING: Final = "missing program: "
"""The start of the reason for a skip; the program's name follows."""


def why_missing(*programs: str) -> str | None:
    """Return a reason that names the first of these programs that is missing, or None."""
    return next((MISSING + name for name in programs if shutil.which(name) is None), None)
