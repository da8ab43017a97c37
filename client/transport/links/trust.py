"""TLS trust: a node must have a certificate for its address from a trusted CA."""

from __future__ import annotations

import os
import ssl
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Final
from weakref import WeakKeyDictionary

from ....common.tls.acceptance import client_context
from ...host.lazy import import_lock

_importing: Final = import_lock()
_files: Final = WeakKeyDictionary[ssl.SSLContext, tuple[str, int]]()
"""Each context's CA file, with its modification time in ns since the epoch."""


def load_ca_context(ca: str | os.PathLike[str]) -> ssl.SSLContext:
    """Return a context that trusts only the CA in a PEM file. Raises TypeError, ValueError."""
    with _importing:
        from ....common.plain_text import NotPlainText  # most clients need none
        from ....common.tls.pem import pem_file

    if not isinstance(ca, str | os.PathLike):
        raise TypeError(f"ca: expected the path of a PEM file, got {type(ca).__name__}")
    try:
        named = os.path.expanduser(os.fspath(ca).rstrip("\r\n"))
        with pem_file(named) as path:
            trust = client_context(path)
        if os.path.isfile(named):  # a pipe cannot be read again
            _files[trust] = os.path.abspath(named), os.stat(named).st_mtime_ns
        return trust
    except (ssl.SSLError, NotPlainText) as error:
        raise ValueError(f"ca: {os.fspath(ca)} has no certificate in PEM format") from error
    except OSError as error:
        raise ValueError(f"ca: {os.fspath(ca)} cannot be read: {error.strerror}") from error


def current_tls_context(own: ssl.SSLContext | None) -> ssl.SSLContext:
    """Return the context for a new connection: `own`, or one with the system's CAs.

    A CA that was added to the file of `own` is trusted from now on, so that a cluster can change
    its CA while clients run. A removed one stays trusted until the client ends.
    """
    if own is None:
        return system_tls_context()
    path, seen = _files.get(own, ("", 0))
    if path:
        from ....common.tls.pem import pem_file

        with suppress(OSError, ValueError):  # it is being replaced: the next connection looks again
            changed = os.stat(path).st_mtime_ns
            if changed != seen:
                with pem_file(path) as plain:
                    own.load_verify_locations(plain)
                _files[own] = path, changed
    return own


@cache
def system_tls_context() -> ssl.SSLContext:
    """Return a context with the system's CAs; cached, since reading them is slow."""
    return client_context()


def failure_reason(error: OSError) -> str:
    """Return the reason for a failed connection, in plain words for TLS errors."""
    if isinstance(error, ssl.SSLCertVerificationError):
        cause = _UNKNOWN_CA if error.verify_code in _UNKNOWN_ISSUER else ""
        return f"{UNVERIFIED}: {error.verify_message}{cause}"
    if isinstance(error, ssl.SSLError) and error.reason in _NO_TLS:
        return "the server does not use TLS: use http:// instead of https://"
    return str(error) or type(error).__name__


def join_reasons(reasons: Iterable[str]) -> str:
    """Return the failures of several nodes as one text, which ends with `CA_HINT` if that helps."""
    text = "; ".join(reasons)
    return text + CA_HINT if _UNKNOWN_CA in text else text


UNVERIFIED: Final = "certificate verification failed"
CA_HINT: Final = " (in Python, pass the nodes' CA as ca=; a client with URLs ignores CUTE_CA)"
_UNKNOWN_CA: Final = ", so its CA is unknown"
_UNKNOWN_ISSUER = frozenset({18, 19, 20, 21})
"""OpenSSL's verification codes for a certificate that no trusted CA has signed."""
_NO_TLS = frozenset({"WRONG_VERSION_NUMBER", "PACKET_LENGTH_TOO_LONG", "RECORD_LAYER_FAILURE"})
"""OpenSSL error reasons that mean that the server responded in plain text instead of TLS."""
