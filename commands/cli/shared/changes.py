"""The options, prompts and reports that the commands which change streams and groups share."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from ....client.errors import OutcomeUnknown, PartitionRequired
from ....client.internal import caller_of
from ....client.transport.links.urls import mask_passwords
from ...platforms.console import shell_continues_lines
from .connect import Hint
from .output import can_prompt, escape_controls, stderr_columns

if TYPE_CHECKING:
    from ....client.api.base import Calls
    from ...admin.calls import Outcome

yes_option = click.option(
    "is_sure", "--yes", "-y", is_flag=True, help="Skip the confirmation prompt."
)
dry_run_option = click.option(
    "is_dry", "--dry-run", is_flag=True, help="Only show what would change."
)


def print_note(text: str) -> None:
    click.echo(f"cute: {escape_controls(text)}", err=True)


def advised_command(name: str, arguments: Sequence[str], options: Sequence[str] = ()) -> str:
    """Return a command that the user can paste, for the cluster of the running command."""
    words = ["cute", *name.split()]
    context = click.get_current_context()
    if server := context.params.get("server") or context.find_root().obj:
        options = [*options, "--server", mask_passwords(server)]
    if any(each.startswith("-") for each in arguments):
        return shlex.join([*words, *options, "--", *arguments])
    return shlex.join([*words, *arguments, *options])


@contextmanager
def advising_partition(advice: Callable[[str], str]) -> Iterator[None]:
    """Add a hint to the refusal of a topic's name. `advice` gets the first partition's name."""
    try:
        yield
    except PartitionRequired as refusal:
        refusal.add_note(Hint(advice(refusal.partitions[0])))
        raise


def print_advice(text: str, commands: Sequence[str]) -> None:
    """Print a note that ends with commands; on a terminal, each begins a line of its own."""
    if not sys.stderr.isatty():
        print_note(f"{text} {'; '.join(commands)}")
        return
    print_note(text)
    for command in commands:
        click.echo(_wrapped_command(command, stderr_columns()), err=True)


def _wrapped_command(command: str, columns: int) -> str:
    """Return an indented command, broken between its words so that it can still be pasted."""
    program, *words = (escape_controls(shlex.quote(each)) for each in shlex.split(command))
    continuation = " \\"
    lines = [f"  {program}"]
    for word in words:
        longer = f"{lines[-1]} {word}"
        if len(longer + continuation) > columns and shell_continues_lines():
            lines.append(f"    {word}")
        else:
            lines[-1] = longer
    return f"{continuation}\n".join(lines)


def confirm(client: Calls, question: str) -> None:
    """Ask a question that names the server. Raises click.Abort unless the answer is yes."""
    server = mask_passwords(caller_of(client).urls[0])
    click.confirm(f"[{server}] {question}", abort=True, err=True)


def require_consent(client: Calls, action: str) -> None:
    """Ask before an action, such as `alter 2 streams`. Raises UsageError without a terminal."""
    if not can_prompt():
        raise click.UsageError(f"pass --yes to {action}")
    confirm(client, f"{action[0].upper()}{action[1:]}?")


def report_failures(outcome: Outcome, participle: str) -> int:
    """Name the streams that were not changed, and return the exit code. Raises OutcomeUnknown."""
    for name, reason in sorted(outcome.failed.items()):
        print_note(f"{name} was not {participle}: {reason}")
    for name, reason in sorted(outcome.unknown.items()):
        print_note(f"{name} may not have been {participle}: {reason}")
    if outcome.unknown:
        raise OutcomeUnknown("the change may be incomplete: check it with --dry-run")
    return 1 if outcome.failed else 0


def failure_fields(outcome: Outcome) -> dict[str, object]:
    """Return the members of a JSON result that name the streams that were not changed."""
    return {"failed": outcome.failed, "unknown": outcome.unknown}
