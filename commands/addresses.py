"""The addresses at which a command may present its token, by the rules of the client."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from os import environ

from ..client.transport.links.schemes import AdvertisedUrls, bare_tls_addresses, with_tls


def has_token() -> bool:
    return bool(environ.get("CUTE_TOKEN"))


def with_schemes(urls: Sequence[str]) -> list[str]:
    """Return `urls` with `https://` for each bare HOST:PORT that a command reaches by TLS.

    Raises ValueError for an invalid URL.
    """
    if environ.get("CUTE_CA"):
        return with_tls(urls, {url for url in urls if "://" not in url})
    return with_tls(urls, bare_tls_addresses(urls, has_token=has_token()))


def usable_urls(advertised: Iterable[str | None], given: Sequence[str]) -> list[str]:
    """Return the `advertised` URLs that are as safe as the `given` ones."""
    rule = AdvertisedUrls(with_schemes(given), "http", has_token=has_token())
    return [url for url in advertised if url and rule.allows(url)]


def nodes_first(advertised: Iterable[str | None], given: Sequence[str]) -> list[str]:
    """Return the addresses for a client: the `usable_urls`, and then the `given` ones.

    None gains an `http://` that would let the client send its token to further addresses.
    """
    urls = usable_urls(advertised, given)
    if has_token() and not any(url.startswith("http://") for url in given):
        urls = [url.removeprefix("http://") for url in urls]
    return list(dict.fromkeys([*urls, *given]))
