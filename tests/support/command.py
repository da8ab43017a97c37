"""The command `cute` as a real process."""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import os
import signal
import sys
import tempfile
import threading
from dataclasses import dataclass
from unittest import mock

from cute_logger.commands.cli.main import run
from cute_logger.testing.cluster import CUTE

from .failures import CommandLog
from .waiting import DEADLINE_S


@dataclass(frozen=True, slots=True)
class Finished:
    code: int
    stdout: bytes
    stderr: str


def _environment(variables: dict[str, str]) -> dict[str, str]:
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)  # nohup: children inherit no handler
    kept = {name: text for name, text in os.environ.items() if not name.startswith("CUTE_")}
    return kept | variables


async def start_cute(*arguments: str, **variables: str) -> asyncio.subprocess.Process:
    """Start `cute` with all standard streams piped, and only the given CUTE_ variables."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        # A shell has what it starts in the background ignore interrupts, and what that starts.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    process = await asyncio.create_subprocess_exec(
        *CUTE,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=_environment(variables),
    )
    _copy_input(process.stderr, CommandLog("cute", *arguments))
    return process


def _copy_input(reader: asyncio.StreamReader, log: CommandLog) -> None:
    """Write all that `reader` receives to `log`, whether or not the test reads it."""
    feed = reader.feed_data

    def feed_both(data: bytes) -> None:
        log.write(data)
        feed(data)

    reader.feed_data = feed_both


async def cute(*arguments: str, stdin: bytes = b"", **variables: str) -> Finished:
    """Run `cute` to completion."""
    process = await start_cute(*arguments, **variables)
    try:
        async with asyncio.timeout(2 * DEADLINE_S):
            stdout, stderr = await process.communicate(stdin)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode is not None
    return Finished(process.returncode, stdout, stderr.decode())


async def cute_here(*arguments: str, stdin: bytes | None = None, **variables: str) -> Finished:
    """Run `cute` in this process, at a tenth of the cost of a separate process.

    Nothing else may print meanwhile. A command that handles signals, such as `tail`, cannot run
    here, and log messages go to pytest, not to `stderr`. Without `stdin`, the command reads
    `sys.stdin`.
    """
    printed, told = io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True), io.StringIO()
    threads_before = {*threading.enumerate()}
    with contextlib.ExitStack() as stack:
        # Commands set variables (`--token-file`) and the logger's level: no later test may see it.
        stack.enter_context(mock.patch.dict(os.environ, _environment(variables), clear=True))
        logger = logging.getLogger("cute_logger")
        stack.callback(logger.setLevel, logger.level)
        stack.enter_context(mock.patch.object(sys, "argv", ["cute", *arguments]))
        if stdin is not None:
            file = stack.enter_context(tempfile.TemporaryFile("w+"))
            os.pwrite(file.fileno(), stdin, 0)
            stack.enter_context(mock.patch.object(sys, "stdin", file))
        stack.enter_context(contextlib.redirect_stdout(printed))
        stack.enter_context(contextlib.redirect_stderr(told))
        code = await asyncio.to_thread(run, list(arguments))
        # A reader that outlived its command would read the next file that gets this descriptor.
        for reader in {*threading.enumerate()} - threads_before:
            if stdin is not None and reader.name == "input":
                await asyncio.to_thread(reader.join, 1)
    CommandLog("cute", *arguments).write(told.getvalue().encode(errors="replace"))
    return Finished(code, printed.buffer.getvalue(), told.getvalue())  # type: ignore[attr-defined]
