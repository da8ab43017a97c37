"""A user's workload: a function that gets a client, or a command in any language."""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import os
import re
import shlex
import shutil
import signal
import sys
import traceback
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, TypeAlias

from .client import ObservedClient
from .observations import Append, Observations, record_digest

Workload: TypeAlias = Callable[[Sequence[str], Observations], Awaitable[None]]
"""A function that uses the nodes at these URLs until it finishes or is cancelled."""

FUNCTION: Final = re.compile(r"[\w.]+:\w+")
LINE_BYTES_MAX: Final = 1 << 20
STOP_S: Final = 10.0


class WorkloadFailed(Exception):
    """The workload did not survive the drill; the text says why."""


def parse_workload(text: str) -> Workload:
    """Return the workload for `text`, which is either `module:function` or a command line.

    Raises ValueError if there is no such function or command.
    """
    if not FUNCTION.fullmatch(text):
        words = shlex.split(text)
        if not words or shutil.which(words[0]) is None:
            raise ValueError(f"expected module:function or an existing command, got {text!r}")
        return partial(_run_command, words)
    module, _, name = text.partition(":")
    sys.path.insert(0, os.getcwd())
    try:
        function = getattr(importlib.import_module(module), name)
    except (ImportError, AttributeError) as error:
        raise ValueError(f"{text}: {error}") from error
    if not inspect.iscoroutinefunction(function):
        raise ValueError(f"{text}: expected an `async def` that takes an AsyncClient")
    return partial(_run_function, function)


async def _run_function(
    function: Callable[[ObservedClient], Awaitable[Any]], urls: Sequence[str], seen: Observations
) -> None:
    async with ObservedClient(urls, seen) as log:
        try:
            await function(log)
        except Exception as error:
            traceback.print_exc()
            raise WorkloadFailed(f"{type(error).__name__}: {error}") from error


async def _run_command(words: Sequence[str], urls: Sequence[str], seen: Observations) -> None:
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        env={**os.environ, "CUTE_SERVER": ",".join(urls)},
        limit=LINE_BYTES_MAX,
        start_new_session=True,  # Ctrl-C goes to the drill, which ends the workload
    )
    assert process.stdout is not None
    try:
        async for line in process.stdout:
            _record_ack(line, seen)
        if code := await process.wait():
            raise WorkloadFailed(f"{shlex.join(words)} ended with exit code {code}")
    except ValueError as error:  # an overlong line
        raise WorkloadFailed(f"{shlex.join(words)}: {error}") from error
    finally:
        await _terminate(process)


def _record_ack(line: bytes, seen: Observations) -> None:
    """Record a line `{"stream": …, "offset": …, "value": …}` as an acknowledged append.

    The line may also have a `"key"`; without that field only the value is compared. Any other
    output of the command is not checked.
    """
    try:
        fields = json.loads(line)
        stream, offset, value = fields["stream"], fields["offset"], fields["value"].encode()
        key = fields["key"].encode() if fields.get("key") is not None else None
    except ValueError, KeyError, TypeError, AttributeError:
        sys.stderr.buffer.write(line)
        return
    # Its start time is unknown.
    append = Append([record_digest(value, key)], -inf, is_key_known="key" in fields)
    seen.append(stream, append).acknowledged(offset, seen.now())


async def _terminate(process: asyncio.subprocess.Process) -> None:
    """Terminate the process and its process group; use SIGKILL after `STOP_S` at the latest."""
    with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
        os.killpg(process.pid, signal.SIGTERM)
    with suppress(TimeoutError):
        async with asyncio.timeout(STOP_S):
            await process.wait()
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
