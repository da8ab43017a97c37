"""Limits on dead-letter records, shared by workers and nodes."""

from typing import Final

ERROR_CHARS_MAX: Final = 500
"""Maximum length of the error text that a dead letter keeps."""
