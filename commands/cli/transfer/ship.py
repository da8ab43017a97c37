"""The command `cute ship`."""

from __future__ import annotations

import math
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from datetime import tzinfo
from functools import cache, partial
from typing import Any

import click

from cute_logger.node.log_lines.times import parse_zone

from ....client.errors import Unavailable
from ....client.parameters.arguments import checked_stream
from ....client.sync_client import Client
from ....common.plain_text import NotPlainText, checked_encoding
from ...ship.entries import Source
from ...ship.file_sender import FileSender, error_text
from ...ship.files import hidden_by_errors, list_files
from ...ship.journal import Journal, JournalError, preview_journal
from ...ship.journal_sender import UNITS_MAX, JournalSender
from ...ship.pipes import PipeSender, preview
from ...ship.positions import positions_stream
from ...ship.sender import Sender, prepare_for_slow_links
from ...ship.text_fields import Pattern, compile_pattern, parse_field
from ..shared.connect import (
    FIRST_CONTACT_S,
    command_name,
    json_option,
    server_option,
    server_urls,
    stream_argument,
)
from ..shared.output import ByteBar, byte_progress, escape_controls, print_result

PREVIEW_RECORDS = 10
LAST_LINES_S = 2.0
"""Time for which a pipe is still read after a signal, which its writer has often got too."""
INTERRUPTED = 130
_MARKS = ("undated", "redated", "recoded", "cut")


@click.command(
    epilog="Examples: cute ship logs '/var/log/shop/*.log' --create --follow"
    "  some-program | cute ship logs -"
    "  docker compose logs --timestamps | cute ship logs - --compose"
    "  kubectl logs --timestamps --prefix web-0 | cute ship logs - --container-logs"
    "  cute ship logs --journal --unit nginx --follow"
)
@stream_argument
@click.argument("files", nargs=-1, type=click.Path(readable=False, allow_dash=True))
@click.option("--create", is_flag=True, help="Create the stream, with zstd, if it is missing.")
@click.option("-f", "--follow", is_flag=True, help="Keep sending new lines, and outlast outages.")
@click.option(
    "--host", metavar="NAME", help="Name under which positions are kept. Default: the host name."
)
@click.option(
    "--time-zone",
    type=parse_zone,
    metavar="ZONE",
    help="Zone of times that have none, such as UTC or Europe/Berlin. Default: the local one.",
)
@click.option(
    "--encoding",
    type=checked_encoding,
    metavar="NAME",
    help="Encoding of the text, such as windows-1252 or shift_jis. Default: UTF-8.",
)
@click.option(
    "--undated",
    type=click.Choice(["now", "file"]),
    default="now",
    help="Time of a line that has none: the current one (default), or with `file` that of the line"
    " before or of the file's last write.",
)
@click.option(
    "fields",
    "--field",
    type=parse_field,
    metavar="NAME=VALUE",
    multiple=True,
    help="Set a field in the lines that lack it. Can be repeated.",
)
@click.option(
    "patterns",
    "--pattern",
    type=compile_pattern,
    metavar="REGEX",
    multiple=True,
    help="Regular expression (RE2) whose named groups become fields. Can be repeated.",
)
@click.option(
    "--compose",
    is_flag=True,
    help="Read the output of `docker compose logs`: each line gets its time, level and service.",
)
@click.option(
    "--container-logs",
    is_flag=True,
    help="Read the output of `kubectl logs` or `docker logs`: remove the time and the pod's name"
    " before each line.",
)
@click.option("--journal", is_flag=True, help="Send systemd's journal instead of files.")
@click.option(
    "units",
    "-u",
    "--unit",
    metavar="UNIT",
    multiple=True,
    help="Journal: only the entries of this unit. Can be repeated.",
)
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False),
    help="Journal: read the journal files in this folder, not the system's.",
)
@click.option("--dry-run", is_flag=True, help="Print each file's first records, and send nothing.")
@json_option
@server_option
def ship(
    stream: str,
    files: tuple[str, ...],
    create: bool,
    follow: bool,
    host: str | None,
    time_zone: tzinfo | None,
    encoding: str | None,
    undated: str,
    fields: tuple[tuple[str, Any], ...],
    patterns: tuple[Pattern, ...],
    compose: bool,
    container_logs: bool,
    journal: bool,
    units: tuple[str, ...],
    directory: str | None,
    dry_run: bool,
    as_json: bool,
    server: str | None,
) -> int:
    """Send log files or the journal to STREAM, each line exactly once, with its time and level.

    FILES are paths, quoted patterns, or - for a pipe. Positions are kept in the stream
    STREAM.positions, so the next run continues where this one ended, also after a rotation.
    """
    _check_input(files, journal, units, directory)
    if (compose or container_logs) and journal:
        option = "--compose" if compose else "--container-logs"
        raise click.UsageError(f"{option} applies to files or a pipe, not to the journal")
    if undated == "file" and (journal or "-" in files):
        raise click.UsageError("--undated file applies to files, not to a pipe or the journal")
    for name in sorted(dict(fields).keys() & {"time", "host"}):
        _warn(f"--field {name} has no effect: every line has that field; see --host and --undated")
    if host is not None and not 0 < len(host) <= 255:
        raise click.BadParameter(
            f"expected 1 to 255 characters, got {len(host)}", param_hint="--host"
        )
    source = Source(
        host or socket.gethostname(),
        time_zone,
        encoding,
        dates_by_file=undated == "file",
        patterns=patterns,
        fields=dict(fields),
        is_compose=compose,
        on_compose_lines=None if compose else cache(_suggest_compose),  # once per run
        is_container_logs=container_logs,
        on_container_lines=None if container_logs else cache(_suggest_container_logs),
        on_missed_level=cache(_suggest_level_pattern),
        on_invalid_text=cache(partial(_suggest_encoding, encoding)),
    )
    try:
        checked_stream(stream)
        if "-" not in files:
            checked_stream(positions_stream(stream))
        if dry_run:
            with _report_unmatched_patterns(source) as watched:
                if journal:
                    return _print_journal_preview(Journal(directory, _warn), units, watched)
                return _print_preview(files, watched)
        log = Client(
            server_urls(server), ca=os.environ.get("CUTE_CA"), application_name=command_name()
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    prepare_for_slow_links(log)
    sender: FileSender | PipeSender | JournalSender
    with log, byte_progress("sending") as bar:
        if not follow:
            with suppress(Unavailable):
                log.cluster(timeout=FIRST_CONTACT_S)
        if "-" in files:
            sender = PipeSender(log, stream, source, create=create, warn=_warn)
            code = _send_pipe(sender, bar)
        elif journal:
            sender = JournalSender(
                log, stream, source, units, directory, create=create, follow=follow, warn=_warn
            )
            code = _run(sender.run, follow) or 0
        else:
            sender = FileSender(
                log, stream, source, files, create=create, follow=follow, warn=_warn, progress=bar
            )
            code = _send_files(sender, follow)
    _print_summary(sender, stream, as_json)
    _suggest_file_times(sender)
    return code


def _check_input(
    files: Sequence[str], journal: bool, units: Sequence[str], directory: str | None
) -> None:
    if not files and not journal:
        raise click.UsageError("Missing argument 'FILES...', or the option --journal.")
    if files and journal:
        raise click.UsageError("--journal cannot be combined with files; select units with --unit")
    if "-" in files and len(files) > 1:
        raise click.UsageError("- cannot be combined with files")
    if (units or directory) and not journal:
        raise click.UsageError("--unit and --directory need --journal")
    if len(units) > UNITS_MAX:
        raise click.UsageError(f"expected at most {UNITS_MAX} units, got {len(units)}")
    if not all(units):
        raise click.UsageError("--unit: expected a name, got an empty string")


def _print_summary(sender: Sender, stream: str, as_json: bool) -> None:
    counts = {name: sender.counts[name] for name in ("stored", *_MARKS)}
    marks = ", ".join(
        f"{counts[name]} {name}" for name in _MARKS if counts[name] or name == "undated"
    )
    noun = "record" if counts["stored"] == 1 else "records"
    summary = f"{counts['stored']} {noun} stored in {stream}: {marks}"
    print_result({"stream": stream, **counts}, summary, as_json=as_json)


def _warn(text: str) -> None:
    print(f"cute: {escape_controls(text)}", file=sys.stderr, flush=True)


def _suggest_compose() -> None:
    _warn(
        "some lines look like the output of `docker compose logs`;"
        " use --compose to get their time, level and service"
    )


def _suggest_container_logs() -> None:
    _warn(
        "some lines seem to have the prefix of `kubectl logs` or `docker logs`;"
        " use --container-logs to get all their levels, fields and tracebacks"
    )


def _suggest_level_pattern() -> None:
    _warn(
        "some lines look like errors or warnings but got no level, so --level will not find them;"
        " for text in an unknown format, use an option such as"
        " --pattern '(?P<level>DEBUG|INFO|WARN|ERROR|CRIT|FATAL)'"
    )


def _suggest_encoding(encoding: str | None) -> None:
    _warn(
        f"some lines are not valid {encoding or 'UTF-8'}, so they get escapes such as \\xe9 and the"
        " field recoded; name their encoding with --encoding"
    )


def _suggest_file_times(sender: Sender) -> None:
    """Name `--undated` if it applies to the input, and the user has not chosen."""
    chosen_by = click.get_current_context().get_parameter_source("undated")
    is_default = chosen_by is click.core.ParameterSource.DEFAULT
    if is_default and isinstance(sender, FileSender) and sender.counts["undated"]:
        _warn("note: undated lines got the current time; --undated file dates them by their file")


def _run(send: Callable[[], None], follow: bool) -> int | None:
    """Call `send`; return an exit code if it ends early. An interrupt is safe at any moment."""
    if follow:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        send()
    except SystemExit:
        return 0
    except KeyboardInterrupt:
        return INTERRUPTED
    except JournalError as error:
        _warn(str(error))
        return 1
    return None


def _send_files(sender: FileSender, follow: bool) -> int:
    """Send files, and return the exit code."""
    with closing(sender):
        if (code := _run(sender.run, follow)) is not None:
            return code
    for path in sender.unfinished:
        _warn(f"{path}: its last line is still being written, and is left for the next run")
    return int(bool(sender.errors))


def _send_pipe(sender: PipeSender, bar: ByteBar) -> int:
    """Send stdin, and return the exit code. The first signal lets the program's last lines pass."""

    def stop(*_: object) -> None:
        if sender.stop_at < math.inf:
            raise KeyboardInterrupt
        sender.stop_at = time.monotonic() + LAST_LINES_S

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, stop)
    try:
        sender.send(sys.stdin.fileno(), bar.advance)
    except NotPlainText as error:
        _warn(f"the input: {error_text(error)}")
        return 1
    return INTERRUPTED if sender.stop_at < math.inf else 0


@contextmanager
def _report_unmatched_patterns(source: Source) -> Iterator[Source]:
    """Yield an equivalent source, and then warn of its patterns that have found no field."""
    numbered = dict(enumerate(source.patterns, 1))
    unmatched = set(numbered)

    def search(number: int, text: str) -> dict[str, Any]:
        if fields := numbered[number](text):
            unmatched.discard(number)
        return fields

    yield replace(source, patterns=[partial(search, number) for number in numbered])
    for number in sorted(unmatched):
        which = f" {number} of {len(numbered)}" if len(numbered) > 1 else ""
        _warn(f"--pattern{which} matches none of these lines")


def _print_preview(files: Sequence[str], source: Source) -> int:
    paths, errors = ["-"], dict[str, str]()
    if "-" not in files:
        patterns = [*map(os.path.abspath, files)]
        listing, errors = list_files(patterns)
        for warning in hidden_by_errors(patterns):
            _warn(warning)
        paths = [each.name for each in listing.values() if not each.is_sibling]
    for path in paths:
        try:
            with click.open_file(path, "rb") as file:
                records = preview(
                    file.fileno(), source, None if path == "-" else path, PREVIEW_RECORDS
                )
        except (OSError, NotPlainText) as error:
            errors[path] = error_text(error)
        else:
            sys.stdout.buffer.write(b"".join(each.value + b"\n" for each in records))
    for path, reason in errors.items():
        _warn(f"{path}: {reason}")
    return int(bool(errors))


def _print_journal_preview(journal: Journal, units: Sequence[str], source: Source) -> int:
    try:
        records = preview_journal(journal, units, source, PREVIEW_RECORDS)
    except JournalError as error:
        _warn(str(error))
        return 1
    sys.stdout.buffer.write(b"".join(each.value + b"\n" for each in records))
    return 0
