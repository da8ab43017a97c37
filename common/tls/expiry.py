"""The periods in which the certificates of a node's chain are valid."""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any

from ..health.model import CertificateValidity
from .acceptance import VERIFY_FLAGS
from .pem import pem_file


def validity_of(
    certificate: Mapping[str, Any], setting: str, *, is_own: bool = False
) -> CertificateValidity:
    start, end = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notBefore", "notAfter"))
    return CertificateValidity(setting, is_own, end * 1000, start * 1000)


def issuer_validities(path: str, *, is_accepted: bool) -> list[CertificateValidity]:
    """Return the validity of the CA certificates that follow a node's own in its file.

    If the chain `is_accepted` today, an expired one is not needed, and is left out.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pem_file(path) as plain:
        context.load_verify_locations(plain)
    issuers = (validity_of(each, "tls_cert") for each in context.get_ca_certs())
    return [each for each in issuers if not is_accepted or each.expires_at > time.time() * 1000]


def ca_validity(
    trusted: ssl.SSLContext, accepts: Callable[[ssl.SSLContext], bool]
) -> CertificateValidity:
    """Return the validity of the first CA certificate in `trusted` that stops vouching for a node.

    A file may also hold unrelated CAs, or an old and a new one with the same name. So certificates
    are added, the longest-lived first, until a client context with them `accepts` the node. An
    intermediate CA is enough only if the file lacks its root, which may be all that clients have.
    """
    validities = (validity_of(each, "tls_ca") for each in trusted.get_ca_certs())
    pairs = zip(validities, trusted.get_ca_certs(binary_form=True), strict=True)
    by_expiry = sorted(pairs, key=lambda pair: -pair[0].expires_at)
    for flags in VERIFY_FLAGS & ~ssl.VERIFY_X509_PARTIAL_CHAIN, VERIFY_FLAGS:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags = flags
        for validity, certificate in by_expiry:
            context.load_verify_locations(cadata=certificate)
            if accepts(context):
                return validity
    return by_expiry[-1][0]
