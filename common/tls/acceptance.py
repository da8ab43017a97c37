"""The rules by which clients, nodes and commands accept a certificate."""

from __future__ import annotations

import ssl
from typing import Final

VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""OpenSSL's checks of names, dates, purposes and signatures, up to any trusted CA, as in curl.

Python's default adds `VERIFY_X509_STRICT`, which refuses a CA from `openssl req -x509` because it
has no `keyUsage`.
"""


def client_context(ca: str | None = None) -> ssl.SSLContext:
    """Return a context that trusts the CAs in a PEM file, or else the system's."""
    context = ssl.create_default_context(cafile=ca)
    context.verify_flags = VERIFY_FLAGS
    return context
