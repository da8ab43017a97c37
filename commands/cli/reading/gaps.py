"""`--skip-gaps`: reads that continue past removed records."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import click

from cute_logger.client.errors import Gap, OffsetTrimmed
from cute_logger.client.models.streams import Page
from cute_logger.commands.reading.pages import ReadPages

skip_gaps_option = click.option(
    "skip_gaps", "--skip-gaps", is_flag=True, help="Skip removed records instead of failing."
)


async def pages_skipping_gaps(
    read: ReadPages, stream: str, start: int | None = None, stop: int | None = None, **options: Any
) -> AsyncGenerator[Page]:
    """Yield the pages of `read`, skipping removed records with a note on stderr."""
    while True:
        try:
            async with aclosing(read(stream, start, stop, **options)) as pages:
                async for page in pages:
                    stop = page.high_watermark if stop is None else stop
                    yield page
            return
        except Gap as hole:  # in history, which may have records on both sides
            click.echo(f"skipping removed records: {hole.detail}", err=True)
            if options.get("order") == "desc":
                stop = hole.start
            else:
                start, options["timestamp"] = hole.end, None
        except OffsetTrimmed as trimmed:
            start, options["timestamp"] = trimmed.log_start_offset, None
            click.echo(f"skipping removed records: {stream} now begins at {start}", err=True)
            if options.get("order") == "desc":
                return
