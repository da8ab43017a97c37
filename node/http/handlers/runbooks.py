"""The runbooks, `docs/runbooks.md` and `docs/runbooks/`, as pages for browsers.

They are served from the package itself, under the paths that `cute doctor`, alerts and logs name:
an operator in trouble may have no internet and no checkout.
"""

from __future__ import annotations

import asyncio
import html
import re
from functools import cache
from pathlib import Path
from typing import Final

from aiohttp import web

from ...requests.problems import Problem
from ..request import Request
from .page import content_security_policy

_DOCS: Final = Path(__file__).parents[3] / "docs"
_ELSEWHERE: Final = re.compile(r"\[([^]]+)\]\(\.\./[^)]+\)")
"""A Markdown link to a manual page outside the runbooks, which nodes do not serve."""
_PAGE: Final = """<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8" />
    <meta name="viewport" content="width=device-width, initial-scale=1" />
    <meta name="color-scheme" content="light dark" />
    <title>{title} · Cute Logger</title>
    <link rel="icon" href="{root}page/icon.svg" type="image/svg+xml" />
    <link rel="stylesheet" href="{root}page/styles/base.css" />
    <link rel="stylesheet" href="{root}page/styles/parts.css" />
    <link rel="stylesheet" href="{root}page/styles/reference.css" />
    <script src="{root}page/colours.js"></script>
  </head>
  <body>
    <header class="top">
      <a class="brand" href="{root}">Cute Logger</a>
      <nav aria-label="Runbooks"><a href="{root}docs/runbooks.md">Runbooks</a></nav>
    </header>
    <main class="reference runbook">{content}</main>
  </body>
</html>
"""


async def get_runbook(request: Request) -> web.Response:
    """Serve `/docs/runbooks.md` and `/docs/runbooks/{file}`."""
    pages = await asyncio.to_thread(_rendered_runbooks)
    text = pages.get(request.path)
    if text is None:
        raise Problem("not_found", f"no such path: {request.path[:200]}")
    headers = {
        "Cache-Control": "no-cache",
        "Content-Security-Policy": content_security_policy(request),
    }
    return web.Response(text=text, content_type="text/html", headers=headers)


@cache
def _rendered_runbooks() -> dict[str, str]:
    """Return all runbooks, rendered as HTML, by URL path."""
    from markdown_it import MarkdownIt  # few nodes ever need it

    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    pages = {}
    for file in (_DOCS / "runbooks.md", *_DOCS.glob("runbooks/*.md")):
        text = _ELSEWHERE.sub(r"\1", file.read_text("utf-8"))
        path = f"/docs/{file.relative_to(_DOCS).as_posix()}"
        pages[path] = _PAGE.format(
            title=html.escape(text.partition("\n")[0].strip("# ")),
            root="../" * (path.count("/") - 1),
            content=markdown.render(text),
        )
    return pages
