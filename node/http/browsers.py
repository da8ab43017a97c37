"""Requests that a browser sends for a web page: only a node's own pages may ask it.

A browser runs everybody's pages inside its user's network, where a node may answer whoever reaches
it. Headers that no page can take away give them away:

- `Host` has the name in the page's own address. Its owner can have it lead to this node once the
  page is loaded (DNS rebinding), and the browser then takes both for one site. So a browser may ask
  by an address or a name that the settings have; programs by any name that leads here.
- `Sec-Fetch-Site` says whether the page is of the same origin. Browsers that do not know it, and
  all when they talk to another machine without TLS, send `Origin` with whatever may write.

A node's own page may ask the other nodes of the cluster, too: it goes on when its node is gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from aiohttp import web
from yarl import URL

from ..addresses import is_address, is_loopback
from ..requests.admission.context import Context
from ..requests.problems import Problem
from .request import Request


class Browsers:
    """Knows the names of one node."""

    def __init__(self, context: Context) -> None:
        config = context.config
        hosts = [config.http[0], *(host for host, _ in config.cluster.values())]
        self._context = context
        self._names = {host.lower() for host in (*hosts, _name(config.http_url))}

    @property
    def _added(self) -> frozenset[str]:
        return self._context.config.http_hosts

    def check(self, request: Request) -> None:
        """Raises Problem `forbidden` if a page of somebody else asks."""
        headers = request.headers
        host = headers.get("Host", "")
        if not self._is_own(host) and _is_of_browser(headers):
            raise _refusal(f"a browser asks for {host[:200]!r}, which is no name of this node")
        if "Sec-Fetch-Site" in headers or "Origin" in headers:
            self._check_page(request, host)

    def _is_own(self, host: str) -> bool:
        """A name without a dot is of the local network: no stranger can have it lead here."""
        name = host.partition(":")[0].rstrip(".").lower()
        is_known = name in self._names or name in self._added
        return "." not in name or is_known or is_address(name)

    def _check_page(self, request: Request, host: str) -> None:
        headers = request.headers
        site, origin = headers.get("Sec-Fetch-Site"), headers.get("Origin", "")
        is_own = origin.partition("://")[2] == host if site is None else site in _OWN
        if is_own or _is_link(request):
            return
        if _name(origin) in self._added or _plain(origin) in _plain_origins(request):
            request.guest = origin
            return
        raise _refusal(f"a web page of another site ({origin[:200] or site}) may not ask this node")


def _is_of_browser(headers: Mapping[str, str]) -> bool:
    """Pages can change `User-Agent` in some browsers, and the language in all. None can leave the
    language away, nor send a header that begins with `Sec-`.
    """
    agent = headers.get("User-Agent", "")
    if "Origin" in headers or "Sec-Fetch-Site" in headers:
        return True
    if agent.startswith("Mozilla/") and "PowerShell/" not in agent:
        return True
    # Node.js sends a language, too, but with `Sec-Fetch-Mode` alone: browsers send both or none.
    return "Accept-Language" in headers and "Sec-Fetch-Mode" not in headers


_MAY_READ: Final = (
    "Cute-Cluster, Cute-Index, Cute-Leader, Cute-Node, Cute-Request-Id, Cute-Term, Retry-After"
)
_MAY_SEND: Final = "Authorization, Content-Type"
_OWN: Final = ("same-origin", "none")
"""A page of this node, or the user, who typed the address."""


def origins_of_nodes(context: Context) -> set[str]:
    """Return where pages of this cluster come from, as far as it is known here."""
    replica = context.replica
    nodes = [] if replica is None else replica.status.cluster().nodes
    urls = {context.config.http_url, *(node.http for node in nodes if node.http)}
    return {str(URL(url).origin()) for url in urls}


def is_preflight(request: Request) -> bool:
    """Does a browser ask whether a page of another node may send a request?"""
    return request.guest is not None and request.method == "OPTIONS"


def let_read(request: Request, response: web.StreamResponse) -> None:
    """Tell the browser that the page of another node may have the answer, and ask again."""
    if request.guest is not None:
        response.headers["Access-Control-Allow-Origin"] = request.guest
        response.headers["Access-Control-Expose-Headers"] = _MAY_READ
        response.headers["Access-Control-Allow-Headers"] = _MAY_SEND
        response.headers["Access-Control-Allow-Methods"] = "GET, POST, PUT, PATCH, DELETE"
        response.headers["Access-Control-Max-Age"] = "600"
        response.headers["Vary"] = "Origin"


def _plain_origins(request: Request) -> set[str]:
    return {_plain(origin) for origin in origins_of_nodes(request.context)}


def _plain(origin: str) -> str:
    """People write `localhost` where nodes say `127.0.0.1`."""
    name = _name(origin)
    return origin.replace(name, "localhost", 1) if name and is_loopback(name) else origin


def _is_link(request: Request) -> bool:
    """Somebody follows a link to here: the other page does not get to see the answer."""
    return request.method == "GET" and request.headers.get("Sec-Fetch-Dest") == "document"


def _name(url: str) -> str:
    try:
        return URL(url).host or ""
    except ValueError:
        return ""


def _refusal(what: str) -> Problem:
    detail = f"{what}; if it is to be, add the name to the setting http_hosts"
    return Problem("forbidden", detail, setting="http_hosts")
