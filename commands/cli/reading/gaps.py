"""`--skip-gaps`: reads that continue past removed records."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Any

import click

from cute_logger.client.async_client import AsyncClient
from cute_logger.client.errors import Gap, OffsetTrimmed
from cute_logger.client.global_order.places import Place
from cute_logger.client.internal import topic_pages
from cute_logger.client.models.streams import Page
from cute_logger.commands.reading.pages import Bound, ReadPages

skip_gaps_option = click.option(
    "skip_gaps", "--skip-gaps", is_flag=True, help="Skip removed records instead of failing."
)


def page_reader(client: AsyncClient, *, is_topic: bool, skips_gaps: bool) -> ReadPages:
    """Return the function that reads a range of a stream or topic."""
    of_topic: ReadPages = partial(topic_pages, client, on_gap="skip" if skips_gaps else "raise")
    of_stream: ReadPages = client.read_pages
    if skips_gaps:
        of_stream = partial(pages_skipping_gaps, of_stream)

    def read(stream: str, *bounds: Bound | str, **options: Any) -> AsyncGenerator[Page]:
        has_grown = any(isinstance(each, Place) for each in bounds)  # since it was described
        return (of_topic if is_topic or has_grown else of_stream)(stream, *bounds, **options)

    return read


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
