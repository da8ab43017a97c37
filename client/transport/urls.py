"""Base URLs of nodes: parsing them, and hiding their passwords."""

from __future__ import annotations

import re
from collections.abc import Sequence
from urllib.parse import urlsplit

_PASSWORD = re.compile(r"://[^/:,@]*:(?!\d+,)[^/@]*@")
"""The credentials in a URL; digits before a comma are a port."""


def split_urls(text: str) -> list[str]:
    """Return the URLs of a comma-separated list. A comma in a password separates nothing."""
    text = _PASSWORD.sub(lambda found: found[0].replace(",", "%2C"), text)
    return [url.strip() for url in text.split(",") if url.strip()]


def without_password(url: str) -> str:
    """Return a valid URL without its `USER:PASSWORD@`."""
    return re.sub(r"^(\w+://)?[^/]*@", r"\1", url)


def mask_passwords(urls: str) -> str:
    """Return a comma-separated list of URLs with the word PASSWORD in place of each password."""
    password = re.compile(r"^((?:\w+://)?[^/:]*:)[^/]*@")
    return ",".join(password.sub(r"\1PASSWORD@", url) for url in split_urls(urls))


def base_url(url: str, scheme: str = "http") -> str:
    """Return `url` without a trailing slash; a bare HOST:PORT gets `scheme`.

    Raises ValueError if it is not an http or https base URL.
    """
    text = url.strip().rstrip("/")
    if "://" not in text and re.search(r":\d+$", text):
        text = f"{scheme}://{text}"
    try:
        parts = urlsplit(text)
        host = (parts.hostname or "").encode("idna")  # as the resolver will; may raise
        usable = parts.scheme in ("http", "https") and host and parts.port != 0
    except ValueError:
        usable = False
    if not usable or parts.query or parts.fragment:
        shown = re.sub(r"(?s)^(\s*\w+://)?.*@", r"\1***@", url)
        raise ValueError(f"invalid base URL of a node: expected http://HOST:PORT, got {shown!r}")
    return text


def with_listed_tls(urls: Sequence[str], listed: str, scheme: str) -> list[str] | None:
    """Return `urls` with https for each bare HOST:PORT that the URLs `listed` reach by TLS, and
    http for the other bare ones; None if there is no such address.

    `scheme` is that of a bare address in `listed`.
    """
    secured = {_tls_address(url, scheme) for url in split_urls(listed)} - {None}
    given = [url for text in urls for url in split_urls(text)]
    matching = {url for url in given if "://" not in url and _tls_address(url, "https") in secured}
    if not matching:
        return None
    return [base_url(url, "https" if url in matching else "http") for url in given]


def _tls_address(url: str, scheme: str) -> tuple[str | None, int] | None:
    """Return the host and port of a valid URL that uses TLS, else None."""
    try:
        parts = urlsplit(base_url(url, scheme))
    except ValueError:
        return None
    return (parts.hostname, parts.port or 443) if parts.scheme == "https" else None
