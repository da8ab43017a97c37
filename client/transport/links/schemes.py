"""Which addresses are reached by TLS, so that a token is never sent in the clear by accident.

A token goes over plain HTTP only if the user has written `http://`, or to loopback while nothing in
the environment says TLS. Addresses that the cluster advertises get no more trust than given ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os import environ
from urllib.parse import urlsplit

from ....common.defaults import DEFAULT_SERVERS
from ....common.loopback import is_loopback
from .urls import base_url, split_urls


def default_urls(*, has_token: bool) -> list[str]:
    """Return the addresses in CUTE_SERVER, or else those of `cute up`.

    With a token the latter are bare, because the user has not asked for `http://`.
    """
    if listed := environ.get("CUTE_SERVER"):
        return split_urls(listed)
    urls = split_urls(DEFAULT_SERVERS)
    return [url.removeprefix("http://") for url in urls] if has_token else urls


def bare_tls_addresses(urls: Sequence[str], *, has_token: bool) -> set[str]:
    """Return the bare HOST:PORT in `urls` that mean `https://`, even if no CA is passed."""
    bare = {url for url in urls if "://" not in url}
    listed, has_ca = split_urls(environ.get("CUTE_SERVER", "")), bool(environ.get("CUTE_CA"))
    if has_token:
        is_tls_in_use = has_ca or any(map(_is_https, listed))
        return bare if is_tls_in_use or not all(map(_is_on_loopback, bare)) else set()
    secured = {_tls_address(url, "https" if has_ca else "http") for url in listed} - {None}
    return {url for url in bare if _tls_address(url, "https") in secured}


def with_tls(urls: Sequence[str], secured: set[str]) -> list[str]:
    """Return `urls` with https for the bare ones in `secured`, and http for other bare ones.

    If there are none of the former, all stay as they are. Raises ValueError for an invalid URL.
    """
    if not secured:
        return list(urls)
    return [base_url(url, "https" if url in secured else "http") for url in urls]


class AdvertisedUrls:
    """The rule for which of the URLs that a cluster advertises a client may use."""

    def __init__(self, given: Iterable[str], scheme: str, *, has_token: bool) -> None:
        """Take the user's URLs, in which a bare HOST:PORT means `scheme`."""
        plain = [url for url in given if not _is_https(base_url(url, scheme))]
        self._allows_plain_loopback = bool(plain)
        self._allows_plain = any("://" in url or not has_token for url in plain)

    def allows(self, url: str) -> bool:
        if self._allows_plain or _is_https(url):
            return True
        return self._allows_plain_loopback and _is_on_loopback(url)


def _is_https(url: str) -> bool:
    return url.lower().startswith("https://")


def _is_on_loopback(url: str) -> bool:
    try:
        return is_loopback(urlsplit(base_url(url)).hostname or "")
    except ValueError:
        return False


def _tls_address(url: str, scheme: str) -> tuple[str | None, int] | None:
    """Return the host and port of a valid URL that uses TLS, else None."""
    try:
        parts = urlsplit(base_url(url, scheme))
    except ValueError:
        return None
    return (parts.hostname, parts.port or 443) if parts.scheme == "https" else None
