"""A node's root tokens, as the keys with which it proves to peers that it belongs to them."""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Final

_PROOF_BYTES: Final = 16


class RootKeys:
    """No root token, one, or two during a rotation. They can be replaced while the node runs."""

    def __init__(self, tokens: Sequence[str] = ()) -> None:
        self.tokens = tokens

    def __bool__(self) -> bool:
        return bool(self.tokens)

    def proofs(self, sender: str, disk_id: str, target: str) -> tuple[bytes, ...]:
        """Return an HMAC for each token, which is valid only from that disk to that node."""
        text = repr(("hello", sender, disk_id, target)).encode()
        return tuple(
            hmac.digest(token.encode(), text, "sha256")[:_PROOF_BYTES] for token in self.tokens
        )

    def accepts(self, proofs: Sequence[bytes], sender: str, disk_id: str, target: str) -> bool:
        """Return whether the sender of `proofs` has one of these tokens."""
        expected = self.proofs(sender, disk_id, target)
        return any(hmac.compare_digest(own, given) for own in expected for given in proofs)
