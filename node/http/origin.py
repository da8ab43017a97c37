"""The client's address in a forwarded request, and the mark of a split body's later batches.

The forwarding node puts them into headers and signs them with the root token, since clients could
claim anything.
"""

from __future__ import annotations

from typing import Final

from ..addresses import is_address
from .request import Request

FORWARDED: Final = "Cute-Forwarded"
ORIGIN: Final = "Cute-Origin"
CONTINUED: Final = "Cute-Continued"
"""The mark of a later batch of a split body, which was admitted under the token's quota whole."""


def origin_of(request: Request) -> str:
    """Return the address of the client, or of the proxy between it and the nodes."""
    return _signed_address(request) or request.remote or ""


def is_from_node(request: Request) -> bool:
    """Return whether a request's header `Cute-Forwarded` is a node's; open nodes cannot tell."""
    return request.context.access.is_open or _signed_address(request) is not None


def _signed_address(request: Request) -> str | None:
    address, _, signature = request.headers.get(ORIGIN, "").partition(" ")
    if is_address(address) and request.context.access.is_valid_signature(
        _signed_text(request, address), signature
    ):
        return address
    return None


def signed_origin(request: Request) -> str:
    """Return the value of `Cute-Origin` for forwarding this request."""
    address = origin_of(request)
    return f"{address} {request.context.access.sign(_signed_text(request, address))}"


def continuation_header(request: Request) -> dict[str, str]:
    """Return the header for forwarding a later batch of this request."""
    return {CONTINUED: request.context.access.sign(_signed_text(request, CONTINUED))}


def is_continuation(request: Request) -> bool:
    """Return whether the request's header `Cute-Continued` is from a node."""
    signature = request.headers[CONTINUED]
    return request.context.access.is_valid_signature(_signed_text(request, CONTINUED), signature)


def _signed_text(request: Request, claim: str) -> str:
    return f"{claim} {request.id}"
