"""The request for the form of listings and descriptions in which a bare name is a whole topic."""

from __future__ import annotations

from typing import Final

WHOLE_TOPICS_HEADER: Final = "Cute-Whole-Topics"
"""Request header whose value 1 means `whole_topics=1`. Older nodes refuse only the parameter."""
