"""`cute group dead-letters`, `resend` and `dismiss`."""

from __future__ import annotations

import re
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing, asynccontextmanager, contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, get_args

import click

from ....client.api.dead_letters import DeadLetterCalls, Selection
from ....client.errors import InvalidRequest, Refused, UnknownStream
from ....client.internal import dead_letter_pages, resend_dead_letters
from ....client.protocol.wire import json_shape
from ....common.dead_letters import OTHER_GROUPS, UNVERIFIED_ORIGIN, WantedState
from ....common.partitions import topic_of
from ...admin.mistaken_names import find_group, find_letter_streams
from ...admin.resends import find_other_groups
from ...admin.selection import require_partition
from ..shared.changes import advising_partition, print_note
from ..shared.connect import (
    Hint,
    async_command,
    command_name,
    confirm_or_warn,
    connected_client,
    json_option,
    server_option,
    stream_argument,
)
from ..shared.output import Timestamp, escape_controls, print_json, print_result, print_table
from ..stream.loss_warnings import note_unchecked

if TYPE_CHECKING:
    from ....client import AsyncClient, DeadLetter, Receipt


_JOB_CHARACTERS_MAX = 60
"""Length at which a job's value is cut in the table."""

_offsets_argument = click.argument("offsets", type=click.IntRange(min=0), nargs=-1)
_dry_run_option = click.option(
    "is_dry_run", "--dry-run", is_flag=True, help="List the letters, and change nothing."
)


def _filter_options[**P, T](command: Callable[P, T]) -> Callable[P, T]:
    command = click.option(
        "--until", type=click.IntRange(min=0), metavar="OFFSET", help="Only letters before OFFSET."
    )(command)
    command = click.option("--group", metavar="NAME", help="Only the letters of a group.")(command)
    return click.option("--error", metavar="TEXT", help="Only letters whose error contains TEXT.")(
        command
    )


@click.command("dead-letters", epilog="Example: cute group dead-letters jobs.dead --error Timeout")
@stream_argument
@_filter_options
@click.option(
    "--state",
    type=click.Choice(get_args(WantedState)),
    default="open",
    show_default=True,
    help="Only letters in this state.",
)
@click.option("--max", "count", type=click.IntRange(min=1), help="Maximum number of letters.")
@server_option
@json_option
@async_command
async def dead_letters(
    *,
    stream: str,
    error: str | None,
    group: str | None,
    until: int | None,
    state: WantedState,
    count: int | None,
    server: str | None,
    as_json: bool,
) -> None:
    """List the open dead letters of STREAM, with their errors.

    A terminal also shows the beginning of each job; --json has the whole record.
    """
    selection = _checked(Selection(stream, error, group, until, state))
    async with _client_for_letters(server, stream, may_be_stale=True) as client:
        if not await _list(client, selection, count or sys.maxsize, as_json=as_json):
            await _explain_no_match(client, selection)


@click.command(epilog="Example: cute group resend jobs.dead --error Timeout --dry-run")
@stream_argument
@_offsets_argument
@_filter_options
@click.option(
    "--all-groups",
    is_flag=True,
    help="Resend although other groups read the jobs' stream, and repeat their work.",
)
@_dry_run_option
@server_option
@json_option
@async_command
async def resend(
    *,
    stream: str,
    offsets: tuple[int, ...],
    error: str | None,
    group: str | None,
    until: int | None,
    all_groups: bool,
    is_dry_run: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Resend the open dead letters of STREAM, or those at OFFSETS.

    Each record is appended to the stream it came from, and its letter is marked as resent. A letter
    named in OFFSETS need not be open: it is resent unless that was done within the job stream's
    dedupe.window.ms, a day by default.

    Every group of that stream gets the record again: --group selects letters, not recipients. So if
    it has other groups, the resend is refused without --all-groups. To rerun jobs for one group
    only, run its workers on STREAM itself, and then dismiss the letters.
    """
    selection = _checked(Selection(stream, error, group, until), offsets)
    async with _client_for_letters(server, stream) as client:
        if is_dry_run:
            await _note_other_groups(client, selection, offsets, all_groups=all_groups)
            await _dry_run(client, selection, offsets, as_json=as_json)
            return
        with _hinting_at_all_groups():
            if offsets:
                outcomes = _resend_named(client, stream, offsets, all_groups=all_groups)
                await _print_outcomes(stream, outcomes, as_json=as_json)
            else:
                await _resend_open(client, selection, all_groups=all_groups, as_json=as_json)


@click.command(epilog="Example: cute group dismiss jobs.dead 17 18")
@stream_argument
@_offsets_argument
@click.option("is_all", "--all", is_flag=True, help="Dismiss all open letters.")
@_filter_options
@_dry_run_option
@server_option
@json_option
@async_command
async def dismiss(
    *,
    stream: str,
    offsets: tuple[int, ...],
    is_all: bool,
    error: str | None,
    group: str | None,
    until: int | None,
    is_dry_run: bool,
    server: str | None,
    as_json: bool,
) -> None:
    """Dismiss the dead letters at OFFSETS of STREAM, or the open ones that the options select.

    They stay in the stream, but are no longer counted, and are resent only if named by offset.
    """
    selection = _checked(Selection(stream, error, group, until), offsets)
    if bool(offsets) == (is_all or selection != Selection(stream)):
        raise click.UsageError("specify either OFFSETS, or --all, --error, --group or --until")
    async with _client_for_letters(server, stream) as client:
        if is_dry_run:
            await _dry_run(client, selection, offsets, as_json=as_json)
            return
        if offsets:
            with _hinting_at_letters(stream):
                dismissed = await client.dismiss(stream, offsets)
        else:
            dismissed = await client.dismiss_all(stream, error=error, group=group, until=until)
            if not dismissed:
                await _explain_no_match(client, selection)
    for offset in sorted({*offsets} - {*dismissed}):
        print(f"{stream} {offset} was already resent or removed", file=sys.stderr)
    text = f"{_letters_text(len(dismissed))} dismissed"
    print_result({"dismissed": dismissed}, text, as_json=as_json)


@asynccontextmanager
async def _client_for_letters(
    server: str | None, stream: str, *, may_be_stale: bool = False
) -> AsyncIterator[AsyncClient]:
    """Yield a client. If `stream` is missing, add a hint at the stream that may be meant."""
    async with connected_client(server) as client:
        if may_be_stale:
            await confirm_or_warn(client)
        with advising_partition(_letters_advice):
            await require_partition(client, stream)
        try:
            yield client
        except UnknownStream as error:
            if error.facts.get("stream") == stream and error.replaced_by is None:
                error.add_note(Hint(await _missing_stream_hint(client, stream)))
            raise


def _letters_advice(partition: str) -> str:
    return f"workers put dead letters into the first partition: use `{command_name()} {partition}`"


async def _missing_stream_hint(client: AsyncClient, name: str) -> str:
    expected = "expected the stream that {} workers name in dead_letters="
    group = await find_group(client, name)
    if group is None:
        return f"{expected.format('the')}; see `cute stream ls`"
    if streams := await find_letter_streams(client, name):
        noun = "stream" if len(streams) == 1 else "streams"
        return f"{name} is a group; its open dead letters are in the {noun} {', '.join(streams)}"
    topics = [topic_of(each.stream) for each in group.streams]
    example = next(filter(None, topics), "jobs")
    return f"{name} is a group: {expected.format('its')}, such as {example}.dead"


def _checked(selection: Selection, offsets: Sequence[int] = ()) -> Selection:
    if offsets and selection != Selection(selection.stream):
        raise click.UsageError("OFFSETS cannot be combined with --error, --group or --until")
    try:
        selection.check()
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    return selection


async def _note_other_groups(
    client: AsyncClient, selection: Selection, offsets: Sequence[int], *, all_groups: bool
) -> None:
    others = await find_other_groups(client, selection, offsets)
    for topic, groups in sorted(others.by_topic.items()):
        names = ", ".join(sorted(groups))
        print_note(f"other groups of {topic} would get the records too: {names}")
    if others.by_topic and not all_groups:
        print_note("the resend needs --all-groups")
    note_unchecked(others.unchecked[-1:])


@contextmanager
def _hinting_at_all_groups() -> Iterator[None]:
    try:
        yield
    except InvalidRequest as error:
        if error.facts.get("reason") == OTHER_GROUPS:
            error.add_note(Hint("if those groups can safely repeat their work, pass --all-groups"))
        raise


async def _resend_named(
    client: DeadLetterCalls, stream: str, offsets: Sequence[int], *, all_groups: bool
) -> AsyncIterator[tuple[int, Receipt | Refused]]:
    """Resend the letters at `offsets`. Only one that may be forged does not stop the others."""
    for offset in offsets:
        outcome: Receipt | Refused
        try:
            with _hinting_at_letters(stream):
                outcome = await client.resend(stream, offset, all_groups=all_groups)
        except InvalidRequest as error:
            if error.facts.get("reason") != UNVERIFIED_ORIGIN:
                raise
            outcome = error
        yield offset, outcome


async def _resend_open(
    client: DeadLetterCalls, selection: Selection, *, all_groups: bool, as_json: bool
) -> None:
    """Resend the open letters. Without a filter, also print where the recently resent ones are.

    A terminal gets only their number.
    """
    stream = selection.stream
    shown = Selection(stream, state="all") if selection == Selection(stream) else selection
    outcomes = resend_dead_letters(client, shown, all_groups=all_groups)
    is_brief = sys.stdout.isatty() and not as_json  # scripts rely on a line for each letter
    if not await _print_outcomes(stream, outcomes, as_json=as_json, is_brief=is_brief):
        await _explain_no_match(client, selection)


async def _print_outcomes(
    stream: str,
    outcomes: AsyncIterator[tuple[int, Receipt | Refused]],
    *,
    as_json: bool,
    is_brief: bool = False,
) -> int:
    """Print the outcome of each letter, and return their number. Then raises the first refusal.

    With `is_brief`, the letters that had been resent earlier share one line.
    """
    count = skipped = 0
    refusal: Refused | None = None
    async for offset, outcome in outcomes:
        count += 1
        if isinstance(outcome, Refused):
            refusal = refusal or outcome
            print(escape_controls(f"{stream} {offset} was not resent: {outcome}"), file=sys.stderr)
        elif is_brief and outcome.duplicate:
            skipped += 1
        else:
            _print_receipt(stream, offset, outcome, as_json=as_json)
    if skipped:
        print(f"skipped {_letters_text(skipped)} that had been resent earlier")
    if refusal is not None:
        raise refusal
    return count


async def _dry_run(
    client: DeadLetterCalls, selection: Selection, offsets: Sequence[int], *, as_json: bool
) -> None:
    stream, named = selection.stream, []
    for offset in offsets:
        found = await client.dead_letters(stream, state="all", offset=offset, until=offset + 1)
        if not found:
            raise InvalidRequest(f"{stream} has no dead letter at offset {offset}{_hint(stream)}")
        named += found
    _print_letters(named, as_json=as_json)
    count = len(named) or await _list(client, selection, sys.maxsize, as_json=as_json)
    if not count:
        await _explain_no_match(client, selection)
    print(f"dry run: {_letters_text(count)} selected, nothing changed", file=sys.stderr)


async def _list(client: DeadLetterCalls, selection: Selection, limit: int, *, as_json: bool) -> int:
    """Print up to `limit` letters, a page at a time; return their number."""
    count = 0
    async with aclosing(dead_letter_pages(client, selection, limit)) as pages:
        async for page in pages:
            letters = page.letters[: limit - count]
            _print_letters(letters, as_json=as_json)
            count += len(letters)
            if count == limit:
                break
    return count


async def _explain_no_match(client: DeadLetterCalls, selection: Selection) -> None:
    """Say why nothing was selected."""
    stream, kind = selection.stream, ""
    if await client.dead_letters(stream, state="all", limit=1, consistency="local"):
        kind = "open " if selection == Selection(stream) else "matching "
    print(f"{stream} has no {kind}dead letters{'' if kind else _hint(stream)}", file=sys.stderr)


def _hint(stream: str) -> str:
    """Return a sentence to append for a user who may have named the queue, not its letters."""
    if re.search(r"dead(?![a-z])|deadletter", stream, re.IGNORECASE):
        return ""
    return f". Failed jobs go to a stream of their own, such as {topic_of(stream)}.dead"


@contextmanager
def _hinting_at_letters(stream: str) -> Iterator[None]:
    """Add `_hint` to the refusal of a record that is not a dead letter."""
    try:
        yield
    except InvalidRequest as error:
        if error.facts.get("reason") != "not_dead_letter":
            raise
        raise InvalidRequest(f"{error.detail}{_hint(stream)}") from error


def _print_letters(letters: Sequence[DeadLetter], *, as_json: bool) -> None:
    if as_json:
        for each in letters:
            names = ("offset", "state", "error", "group", "origin")
            fields = {name: getattr(each, name) for name in names}
            print_json(fields | {"record": json_shape(each.record)})
    elif letters:
        columns = ["OFFSET", "FAILED AT", "STATE", "GROUP", "JOB STREAM", "ERROR"]
        rows: list[tuple[object, ...]] = [
            (
                each.offset,
                Timestamp(each.record.timestamp or 0),
                each.state,
                each.group,
                each.origin,
                each.error,
            )
            for each in letters
        ]
        if sys.stdout.isatty():  # scripts rely on the columns of a pipe
            columns.append("JOB")
            rows = [(*row, _job_text(each)) for row, each in zip(rows, letters, strict=True)]
        print_table(columns, rows)


def _job_text(letter: DeadLetter) -> str:
    text = (letter.record.value or b"").decode(errors="replace")
    return text if len(text) <= _JOB_CHARACTERS_MAX else f"{text[:_JOB_CHARACTERS_MAX]}…"


def _print_receipt(stream: str, offset: int, receipt: Receipt, *, as_json: bool) -> None:
    before = ", where it was already" if receipt.duplicate else ""
    text = f"{stream} {offset} is at offset {receipt.first_offset} of {receipt.stream}{before}"
    print_result({"letter": offset, **asdict(receipt)}, text, as_json=as_json)


def _letters_text(count: int) -> str:
    return "1 dead letter" if count == 1 else f"{count:,} dead letters"
