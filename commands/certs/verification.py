"""Loading a new certificate as a node does, before it replaces any file."""

from __future__ import annotations

import ssl
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from cute_logger.common.tls.certificates import (
    BadCertificate,
    Certificates,
    Contexts,
    TlsFiles,
    ssl_error_text,
)

from .authority import write_files


def verify_issued(
    folder: Path, files: Mapping[str, bytes], node: str, hosts: Collection[str]
) -> str | None:
    """Raise ValueError if `node` would refuse its certificate once `files` are in `folder`.

    Return a warning if it would accept the certificate only later.
    """
    ca = folder / "ca.pem"
    refusal = f"nothing was written, because {node} would refuse a certificate from {ca}"
    try:
        contexts = _load(folder, files, node, hosts)
    except BadCertificate as error:
        cause = error.__cause__
        if not isinstance(cause, ssl.SSLCertVerificationError):
            raise ValueError(f"{refusal}: {error}") from error
        raise ValueError(f"{refusal}: {ssl_error_text(cause)}") from error
    if min(contexts.ends.values()) <= time.time():
        raise ValueError(f"{refusal}: the CA has expired")
    return f"{node} will be refused until {ca} is valid" if contexts.fault else None


def _load(folder: Path, files: Mapping[str, bytes], node: str, hosts: Collection[str]) -> Contexts:
    """Raises BadCertificate unless the node could advertise one of the hosts."""
    # Keys stay on the disk that was chosen for them, and a container may have no /tmp.
    with TemporaryDirectory(dir=folder, prefix=".") as temporary:
        names = {"ca.pem", f"{node}.pem", f"{node}-key.pem"} & files.keys()
        write_files(Path(temporary), {name: files[name] for name in names})
        ca = Path(temporary if "ca.pem" in files else folder, "ca.pem")
        paths = TlsFiles(f"{temporary}/{node}.pem", f"{temporary}/{node}-key.pem", str(ca))
        *others, last = sorted(hosts)
        for host in others:
            with suppress(ValueError):
                return Certificates(paths, node, host).current
        return Certificates(paths, node, last).current
