"""The certificates that a node's settings name."""

from __future__ import annotations

from yarl import URL

from ....replication.tls.certificates import BadCertificate, Certificates, TlsFiles
from ...config import ConfigError, NodeConfig


def certificates_of(config: NodeConfig) -> Certificates | None:
    """Load the files of the `tls_…` settings; None without them. Raises ConfigError."""
    if config.tls_cert is None or config.tls_key is None or config.tls_ca is None:
        return None
    files = TlsFiles(config.tls_cert, config.tls_key, config.tls_ca)
    try:
        return Certificates(files, config.id, URL(config.http_url).host or "")
    except BadCertificate as error:
        raise ConfigError(str(error)) from error
