"""The messages between pytest and the simulation's server, as lines of JSON."""

from typing import BinaryIO, Literal

import msgspec


class Run(msgspec.Struct, tag=True):
    """A request to run a test. Its file must be that of all requests since the last `Restart`."""

    path: str
    nodeid: str
    schedule: int


class Restart(msgspec.Struct, tag=True):
    """A request to replace the interpreter in which the tests run by a fresh one."""


class Result(msgspec.Struct):
    """The response to each request."""

    outcome: Literal["passed", "failed", "skipped", "xfailed"] = "passed"
    text: str = ""
    """The failure's report, or the reason of a skip."""
    sections: list[tuple[str, str]] = []
    """Captured output, by title."""
    steps: int = 0
    """The number of the scheduler's steps; 1 if the test has never waited."""
    virtual_s: float = 0.0
    is_last: bool = False
    """True if the interpreter ends with this result, so that the next test gets a fresh one."""


def send(pipe: BinaryIO, message: Run | Restart | Result) -> None:
    pipe.write(msgspec.json.encode(message) + b"\n")
    pipe.flush()


def receive[T](pipe: BinaryIO, kind: type[T]) -> T | None:
    """Return the next message; None if the sender has closed the pipe."""
    line = pipe.readline()
    return msgspec.json.decode(line, type=kind) if line else None


def printable(text: str) -> str:
    """Escape the lone surrogates in a test's output, which JSON in UTF-8 cannot hold."""
    return text.encode(errors="backslashreplace").decode()
