"""The client's address in a forwarded request.

The forwarding node puts it into a header and signs it with the root token, since clients could
claim any address.
"""

from __future__ import annotations

from typing import Final

from ..addresses import is_address
from .request import Request

ORIGIN: Final = "Cute-Origin"


def origin_of(request: Request) -> str:
    """Return the address of the client, or of the proxy between it and the nodes."""
    address, _, signature = request.headers.get(ORIGIN, "").partition(" ")
    if is_address(address) and request.context.access.has_signed(
        _signed_text(request, address), signature
    ):
        return address
    return request.remote or ""


def signed_origin(request: Request) -> str:
    """Return the value of `Cute-Origin` for forwarding this request."""
    address = origin_of(request)
    return f"{address} {request.context.access.sign(_signed_text(request, address))}"


def _signed_text(request: Request, address: str) -> str:
    return f"{address} {request.id}"
