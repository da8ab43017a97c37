"""Options that take one value but were given several, of which click silently keeps the last."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import click

REPEATED: Final = "repeated_options"
"""The key of a command's repetitions in `click.Context.meta`."""
_SELECTING: Final = frozenset(
    f"--{name}"
    for name in ("by", "contains", "error", "group", "groups", "key", "level", "streams", "where")
)
"""The options whose repetition means several values, not an override of an earlier one."""


class Repetition(NamedTuple):
    option: click.Option
    values: tuple[str, ...]

    @property
    def note(self) -> str:
        """The text for the user. It has no value, because one may contain a password."""
        return f"only the last {self._name} applies{self._advice}"

    @property
    def refusal(self) -> str:
        return f"{self._name}: expected once, got {len(self.values)} times{self._advice}"

    @property
    def _name(self) -> str:
        return max(self.option.opts, key=len)

    @property
    def _advice(self) -> str:
        metavar = self.option.metavar or ""
        takes_list = "," in metavar or "LIST" in metavar
        return "; to give several values, separate them by commas" if takes_list else ""


def find_repetitions(command: click.Command, args: Sequence[str]) -> list[Repetition]:
    """Return the options of `command` and its subcommand that have different values in `args`."""
    words = [str(word) for word in args]  # click also takes a path or URL as an option's value
    if sum(word.startswith("-") for word in words) < 2:
        return []
    options = [each for each in command.params if isinstance(each, click.Option)]
    collectors = [_collector(option, f"option_{number}") for number, option in enumerate(options)]
    parsed = click.Command(None, params=[*collectors], add_help_option=False).make_context(
        None,
        words,
        resilient_parsing=True,
        ignore_unknown_options=True,
        allow_interspersed_args=command.allow_interspersed_args,
    )
    found = []
    for number, option in enumerate(options):
        values = parsed.params.get(f"option_{number}")
        if not option.multiple and isinstance(values, tuple) and len(set(values)) > 1:
            found.append(Repetition(option, values))
    if isinstance(command, click.Group) and parsed.args and parsed.args[0] in command.commands:
        found += find_repetitions(command.commands[parsed.args[0]], parsed.args[1:])
    return found


def report_repetitions(repetitions: Sequence[Repetition]) -> None:
    """Print a note for each override. Raises UsageError if a selection would lose a value."""
    for repetition in repetitions:
        if not _SELECTING.isdisjoint(repetition.option.opts):
            raise click.UsageError(repetition.refusal)
        click.echo(f"cute: {repetition.note}", err=True)


def _collector(option: click.Option, name: str) -> click.Option:
    """Return an option with the same syntax, which keeps all values and checks none."""
    names = [name, *option.opts, *option.secondary_opts]
    if option.is_flag or option.count:
        return click.Option(names, is_flag=True)
    return click.Option(names, multiple=True, nargs=option.nargs)
