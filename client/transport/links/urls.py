"""Base URLs of nodes: parsing them, and hiding their passwords."""

from __future__ import annotations

import re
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
