"""The times at which the certificates of a node's chain expire, in seconds since the epoch."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any

from .pem import pem_file


def expiry_of(certificate: Mapping[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


def issuer_expiries(path: str, *, is_accepted: bool) -> list[float]:
    """Return the expiry of the CA certificates that follow a node's own in its file.

    If the chain `is_accepted` today, an expired one is not needed, and is left out.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pem_file(path) as plain:
        context.load_verify_locations(plain)
    ends = map(expiry_of, context.get_ca_certs())
    return [end for end in ends if not is_accepted or end > time.time()]


def ca_expiry(trusted: ssl.SSLContext, accepts: Callable[[ssl.SSLContext], bool]) -> float:
    """Return the time until which the CA certificates in `trusted` vouch for a node.

    A file may also hold unrelated CAs, or an old and a new one with the same name. So certificates
    are added, the longest-lived first, until a client context with them `accepts` the node.
    """
    ends = map(expiry_of, trusted.get_ca_certs())
    *longer, shortest = sorted(
        zip(ends, trusted.get_ca_certs(binary_form=True), strict=True), reverse=True
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for end, certificate in longer:
        context.load_verify_locations(cadata=certificate)
        if accepts(context):
            return end
    return shortest[0]
