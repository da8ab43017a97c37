"""The shell sessions that the manual prints."""

from __future__ import annotations

import re
import textwrap


def session_of(text: str) -> list[tuple[str, str]]:
    """Return the one-line command after each `$`, and the output shown below it, if any."""
    steps = re.findall(r"^ {4}\$ (.*)\n((?: {4}(?!\$ ).*\n)*)", text, re.MULTILINE)
    return [(command, textwrap.dedent(output)) for command, output in steps]


def output_below(text: str, program: str) -> str:
    """Return the output that is shown below a program's block."""
    _, rest = text.split(f"{program}```\n\n")
    return textwrap.dedent(rest.partition("\n\n")[0]) + "\n"
