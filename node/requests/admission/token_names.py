"""Secrets that are given, by mistake, where a token's name is expected.

A name goes to the Raft log, to `_audit` and to the node's log, from which nobody can remove it.
"""

from __future__ import annotations

import re
from typing import Final

from ..problems import invalid
from .access import Access

_RANDOM_CHARS_MIN: Final = 32
_HEXADECIMAL: Final = re.compile(r"[0-9a-f]{16}")


def resembles_secret(text: str) -> bool:
    """Return whether `text` may be random, like a secret with a typo. It may be a name too."""
    if len(text) < _RANDOM_CHARS_MIN:
        return False
    return text != text.lower() or _HEXADECIMAL.search(text) is not None


def check_not_secret(access: Access, field: str, name: str) -> None:
    """Raise Problem `invalid_request` if `name` has a token's secret, unless a token has it as its
    name, and must stay revocable.
    """
    owner = access.secret_owner(name)
    if owner is not None and not access.has_name(name):
        detail = (
            f"expected a token's name, got the secret of the token {owner}; nothing changed, and"
            " that token is still valid"
        )
        raise invalid(field, detail, reason="secret")


def recordable_name(access: Access, name: str, *, is_refused: bool) -> str:
    """Return the name in a request, or a placeholder if it may disclose a secret."""
    if (owner := access.secret_owner(name)) is not None:
        return f"(the secret of {owner})"
    if is_refused and resembles_secret(name) and not access.has_name(name):
        return "(possibly a secret)"
    return name
