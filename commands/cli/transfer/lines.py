"""Reading lines of arbitrary bytes from a file or pipe, in bounded memory."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import shlex
import sys
import threading
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import contextmanager

import click

from ....client.transport.links.urls import mask_passwords
from ....common.plain_text import NotPlainText, to_plain_text
from ...formats import CHUNK_BYTES, LINE_BYTES_MAX
from ...platforms.console import open_binary, read_input

CHUNKS_AHEAD = 4
PAUSE_S = 0.1
"""Idle time after which the input counts as paused; a pause can last for hours."""


@contextmanager
def open_input(file: str) -> Iterator[int]:
    """Open a file; "-" is stdin.

    Input that is not plain text fails the command, with a hint on how to convert it.
    """
    descriptor = sys.stdin.fileno() if file == "-" else open_binary(file)
    try:
        yield descriptor
    except NotPlainText as error:
        instead = (
            f". To read it:\n  {suggested_command(file, [error.program])}" if error.program else ""
        )
        name = "the input" if file == "-" else file
        raise click.ClickException(f"{name} cannot be read: {error}{instead}") from error
    finally:
        if file != "-":
            os.close(descriptor)


async def read_lines(
    file: int,
    *,
    is_raw: bool = False,
    forms: list[str] | None = None,
    has_pauses: bool = False,
    bytes_max: int = LINE_BYTES_MAX,
) -> AsyncGenerator[list[bytes]]:
    """Yield the lines of the descriptor `file` without their newline, as they arrive.

    Only b"\\n" ends a line; an unterminated last line also counts. Unless `is_raw`, the input is
    decoded by `to_plain_text`, which fills `forms`. With `has_pauses`, an empty list signals a
    pause in the input. Raises OSError, NotPlainText, and click.ClickException for a line longer
    than `bytes_max`.
    """
    rest: list[bytes] = []
    rest_bytes = 0
    count = 0
    async for chunk in _read_chunks(file, is_raw, forms):
        *complete, tail = chunk.split(b"\n")
        if complete:
            complete[0] = b"".join([*rest, complete[0]])
            rest, rest_bytes = [], 0
            count += len(complete)
        if complete or (has_pauses and not chunk):
            yield complete
        rest.append(tail)
        rest_bytes += len(tail)
        if rest_bytes > bytes_max:
            told = f"line {count + 1} exceeds {bytes_max} bytes"
            raise click.ClickException(f"{told}; use --rows to split a JSON array")
    if last := b"".join(rest):
        yield [last]


async def _read_chunks(file: int, is_raw: bool, forms: list[str] | None) -> AsyncGenerator[bytes]:
    """Yield the chunks that a thread reads, at most a few ahead, and b"" when a pause begins.

    The thread is a daemon on the bare descriptor: an interrupt must not wait for a pipe's writer.
    """
    loop = asyncio.get_running_loop()
    chunks: asyncio.Queue[bytes | Exception | None] = asyncio.Queue(CHUNKS_AHEAD)

    def read_chunks() -> Iterator[bytes | Exception | None]:
        read = iter(lambda: read_input(file, CHUNK_BYTES), b"")
        try:
            yield from filter(None, read if is_raw else to_plain_text(read, forms))
            yield None
        except (OSError, NotPlainText) as error:
            yield error

    def fill_queue() -> None:
        for chunk in read_chunks():
            put = chunks.put(chunk)
            try:
                asyncio.run_coroutine_threadsafe(put, loop).result()
            except RuntimeError, concurrent.futures.CancelledError:
                put.close()
                return  # the loop has ended before the input

    threading.Thread(target=fill_queue, name="input", daemon=True).start()
    while True:
        try:
            async with asyncio.timeout(PAUSE_S):
                chunk = await chunks.get()
        except TimeoutError:
            yield b""
            chunk = await chunks.get()
        if chunk is None:
            return
        if isinstance(chunk, Exception):
            raise chunk
        yield chunk


def suggested_command(
    file: str, programs: Sequence[str], command: tuple[str, str] = ("", "")
) -> str:
    """Return the user's command line, rewritten to pipe `file` through the filters `programs`.

    `command` is a pair (old, new): the subcommand `old` is replaced by `new`. Passwords in
    `--server` are masked.
    """
    words = sys.argv[1:]
    for at, word in enumerate(words):
        if at and words[at - 1] == "--server":
            words[at] = mask_passwords(word)
        elif word.startswith("--server="):
            words[at] = f"--server={mask_passwords(word.partition('=')[2])}"
    if programs and file in words:
        del words[len(words) - 1 - words[::-1].index(file)]
    if command[0] in words:
        words[words.index(command[0])] = command[1]
    typed = f"cute {shlex.join(words)}"
    if file == "-":
        return " | ".join(["…", *programs, typed])
    if programs:
        programs = [f"{programs[0]} < {shlex.quote(file)}", *programs[1:]]
    return " | ".join([*programs, typed])
