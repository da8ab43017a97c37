"""Loading of the node's TLS certificates, and TLS contexts for connecting to other nodes."""

from __future__ import annotations

import ssl
from functools import cache

from yarl import URL

from cute_logger.common.tls.acceptance import client_context
from cute_logger.common.tls.certificates import BadCertificate, Certificates, TlsFiles

from ...config import ConfigError, NodeConfig


def load_certificates(config: NodeConfig) -> Certificates | None:
    """Load the files of the `tls_…` settings; None without them. Raises ConfigError."""
    if config.tls_cert is None or config.tls_key is None or config.tls_ca is None:
        return None
    files = TlsFiles(config.tls_cert, config.tls_key, config.tls_ca)
    try:
        return Certificates(files, config.id, URL(config.http_url).host or "")
    except BadCertificate as error:
        raise ConfigError(str(error)) from error


def tls_context_for(url: str, own: Certificates | None) -> ssl.SSLContext | None:
    """Return the TLS context for another node, None for plain HTTP.

    It trusts only the nodes' own CA if they have one, else the system's, as behind a TLS proxy.
    """
    if not url.startswith("https:"):
        return None
    return _system_tls_context() if own is None else own.current.to_http


@cache
def _system_tls_context() -> ssl.SSLContext:
    return client_context()  # aiohttp's own has no CAs under `cute node`
