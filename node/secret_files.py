"""Files that hold a secret: one line of text, or two during rotation."""

from __future__ import annotations

import logging
import re
import stat
from pathlib import Path
from typing import Final

from ..common.plain_text import NotPlainText, read_plain

logger = logging.getLogger(__name__)

_SECRET: Final = re.compile(rb"[\x21-\x7e]{1,1024}")
_WRAPPED: Final = re.compile(rb"""(["']).*\1|\w*token=[^=].*""", re.IGNORECASE)
"""A secret pasted from an environment file: `"…"`, `CUTE_TOKEN=…`."""


def read_secret(path: str) -> str:
    """Return the file's first secret. Raises ValueError as `read_secrets` does."""
    return read_secrets(path)[0]


def read_secrets(path: str, *, is_quiet: bool = False) -> list[str]:
    """Return the file's one or two secrets. With `is_quiet`, log no warning.

    Raises ValueError, which names the path and never the file's content.
    """
    try:
        lines = [line.strip() for line in read_plain(path).splitlines() if line.strip()]
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except NotPlainText as error:
        raise ValueError(f"{path} cannot be read: {error}") from error
    if not 1 <= len(lines) <= 2 or not all(map(_SECRET.fullmatch, lines)):
        raise ValueError(
            f"{path}: expected one line of 1 to 1024 visible ASCII characters, or two such lines"
            " during token rotation"
        )
    if not is_quiet and any(map(_WRAPPED.fullmatch, lines)):
        # Such a token works if node and client both have them.
        logger.warning("quotes or a name= prefix in %s are treated as part of the token", path)
    return [line.decode() for line in lines]


def is_open_to_others(path: str) -> bool:
    """Return whether the file is world-readable."""
    return bool(Path(path).stat().st_mode & stat.S_IROTH)
