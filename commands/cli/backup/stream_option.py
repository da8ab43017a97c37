"""The streams that a restore is given: a name, or a pattern as for `cute stream rm`."""

from __future__ import annotations

import click

from ....common.partitions import is_bare
from ..shared.connect import is_pattern


def checked_streams(_ctx: click.Context, _param: click.Parameter, text: str | None) -> str | None:
    """Return `text`; raise click.BadParameter if it is an invalid pattern."""
    from cute_logger.node.requests.names import checked_patterns
    from cute_logger.node.requests.problems import Problem

    if text is None or not is_pattern(text):
        return text
    if not is_bare(text):
        raise click.BadParameter(f"{text} names partitions: a pattern selects whole streams")
    try:
        return checked_patterns("pattern", text)
    except Problem as error:
        raise click.BadParameter(str(error)) from None
