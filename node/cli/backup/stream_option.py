"""The streams that a restore is given: a name, or a pattern as for `cute stream rm`."""

from __future__ import annotations

import click

from ..connect import is_pattern


def checked_streams(_ctx: click.Context, _param: click.Parameter, text: str | None) -> str | None:
    """Return `text`; raise click.BadParameter if it names partitions, or is an invalid pattern."""
    from ...requests.names import checked_patterns
    from ...requests.problems import Problem

    if text is not None and "@" in text:
        raise click.BadParameter(f"{text} names partitions: a stream is restored with all of them")
    try:
        return checked_patterns("pattern", text) if text and is_pattern(text) else text
    except Problem as error:
        raise click.BadParameter(str(error)) from None
