"""`cute stream digest`: evidence that a stream's records have not changed."""

from __future__ import annotations

from typing import Final

import click
import msgspec

from ....client.digests import (
    Coverage,
    Finding,
    StreamDigest,
    check_digest,
    create_digest,
    failure_of,
    warnings_of,
)
from ....common.moments import moment_text
from ....common.partitions import stored_name
from ....common.plain_text import read_plain
from ....common.units import MiB
from ..shared.connect import (
    async_command,
    complete_stream_names,
    connected_client,
    json_option,
    server_option,
)
from ..shared.output import print_json, print_result, progress

_FILE_BYTES_MAX: Final = 128 * MiB
"""More than the digest of a stream with the most partitions, also if it was indented."""


@click.command(
    epilog="Examples: cute stream digest audit > audit.digest        "
    "cute stream digest audit --check audit.digest"
)
@click.argument("name", shell_complete=complete_stream_names)
@click.option(
    "path",
    "--check",
    metavar="FILE",
    type=click.Path(exists=True, dir_okay=False),
    help="Compare the stream with an earlier digest; exit with 1 if it differs.",
)
@click.option(
    "is_strict", "--strict", is_flag=True, help="With --check: also fail for trimmed records."
)
@server_option
@json_option
@async_command
async def digest(
    name: str, path: str | None, is_strict: bool, server: str | None, as_json: bool
) -> None:
    """Print SHA-256 digests of the stream NAME as JSON, or check earlier ones.

    Keep the output where the cluster's operators cannot change it. A check ignores newer records,
    and reports those that retention or a trim has removed. It warns on stderr if it has compared
    nothing, or only a part.
    """
    if is_strict and path is None:
        raise click.UsageError("--strict requires --check")
    kept = None if path is None else _read_digest(path, name)
    coverage = Coverage()
    async with connected_client(server) as client:
        if kept is None:
            with progress("digest") as count_more:
                created = await create_digest(client, name, count_more)
            print_json(msgspec.to_builtins(created))
            return
        with progress("check") as count_more:
            findings = await check_digest(client, kept, count_more, coverage)
    failure = failure_of(kept, findings, is_strict=is_strict)
    result = {"stream": name, "failure": failure, "findings": msgspec.to_builtins(findings)}
    text = "\n".join(map(_describe, findings)) or f"{name}: the digest covers no records"
    print_result(result, text, as_json=as_json)
    for warning in warnings_of(findings, coverage):
        click.echo(f"cute: warning: {warning}", err=True)
    if failure is not None:
        raise click.ClickException(failure)


def _read_digest(path: str, name: str) -> StreamDigest:
    try:
        kept = msgspec.json.decode(read_plain(path, _FILE_BYTES_MAX), type=StreamDigest)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise click.UsageError(f"{path} is not a digest of format 1: {error}") from error
    if kept.stream != stored_name(name):
        raise click.UsageError(f"{path} is a digest of {kept.stream!r:.300}, not of {name!r}")
    return kept


def _describe(finding: Finding) -> str:
    if finding.start == finding.end:
        return f"{finding.partition}: {finding.state} (it had no records)"
    text = f"{finding.partition}: offsets {finding.start} to {finding.end - 1}: {finding.state}"
    if finding.state == "removed" and finding.last_append_time is not None:
        return f"{text} (appended by {moment_text(finding.last_append_time)})"
    if finding.state == "unchecked":
        return f"{text} (the start of their range was removed)"
    return text
