"""The web UI at `/`, and its files from `node/ui/`, served unchanged.

Everything comes from the node, so the page works without the internet. Its content security policy
lets the browser load nothing else, and connect only to the nodes of this cluster.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp import web

from ...requests.problems import Problem
from ..browsers import origins_of_nodes
from ..request import Request

_FOLDER: Final = Path(__file__).parents[2] / "ui"
_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".svg": "image/svg+xml",
    ".txt": "text/plain; charset=utf-8",
    ".woff2": "font/woff2",
}
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; img-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'; connect-src 'self'"
)


class File(NamedTuple):
    content: bytes
    content_type: str
    etag: str


async def get_page(request: Request) -> web.Response:
    """Serve `/`."""
    return await _html_response(request, "index.html")


async def get_reference(request: Request) -> web.Response:
    """Serve `/docs`: the interactive HTTP API reference."""
    return await _html_response(request, "reference.html")


async def _html_response(request: Request, name: str) -> web.Response:
    response = await _respond(request, name)
    response.headers["Content-Security-Policy"] = content_security_policy(request)
    return response


def content_security_policy(request: Request) -> str:
    """Return the Content-Security-Policy of the node's pages."""
    return " ".join([_POLICY, *sorted(origins_of_nodes(request.context))])


async def get_openapi(request: Request) -> web.Response:
    """Get the full OpenAPI document."""
    return await _respond(request, "openapi.json")


async def get_openapi_for_clients(request: Request) -> web.Response:
    """Get the OpenAPI document for code generators."""
    return await _respond(request, "openapi-clients.json")


async def get_file(request: Request) -> web.Response:
    """Serve `/page/{file}`."""
    return await _respond(request, request.match_info["file"])


async def _respond(request: Request, name: str) -> web.Response:
    file = (await asyncio.to_thread(_static_files)).get(name)
    if file is None:
        raise Problem("not_found", f"no such path: {request.path[:200]}")
    known = any(tag.value == file.etag for tag in request.full.if_none_match or ())
    response = web.Response(status=304) if known else web.Response(body=file.content)
    response.headers.update(
        {
            "Content-Type": file.content_type,
            "Cache-Control": "no-cache",
            "Referrer-Policy": "no-referrer",
        }
    )
    response.etag = file.etag
    return response


@cache
def _static_files() -> Mapping[str, File]:
    """Return the web UI's files by relative path; no other file can be served."""
    files = {}
    for path in sorted(_FOLDER.rglob("*")):
        if path.suffix in _TYPES:
            content = path.read_bytes()
            etag = hashlib.sha256(content).hexdigest()[:32]
            name = path.relative_to(_FOLDER).as_posix()
            files[name] = File(content, _TYPES[path.suffix], etag)
    return files
