"""The errors for arguments that a client's method does not take."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from inspect import signature
from typing import Concatenate

_APPENDS = ("produce", "producer", "transact")
_APPEND_ADVICE = "a record's key chooses it, unless you append to a name such as orders@0"
_COUNT_ADVICE = "for the number of partitions, pass partitions=N"
_NAME_ADVICE = "pass a partition's name, such as orders@0; log.partition(stream, key) gives a key's"


def explain_arguments(
    error: TypeError,
    method: Callable[..., object],
    args: Sequence[object],
    options: Mapping[str, object],
) -> None:
    """Reword `error` if `method` does not take these arguments; `args` begins with the client.

    Python names the function that refused them, which may belong to a class behind the client.
    """
    if _accepts(method, args, options):
        return
    called = f"{type(args[0]).__name__}.{method.__name__}()"
    text = re.sub(r"^[\w.]+\(\)", called, str(error))
    if "unexpected keyword argument 'partition'" in text:
        advice = _partition_advice(method)
        text = f"{called} got an unexpected keyword argument 'partition': {advice}"
    error.args = (text,)


def _partition_advice(method: Callable[..., object]) -> str:
    if "partitions" in signature(method).parameters:
        return _COUNT_ADVICE
    return _APPEND_ADVICE if method.__name__ in _APPENDS else _NAME_ADVICE


def _accepts(
    method: Callable[..., object], args: Sequence[object], options: Mapping[str, object]
) -> bool:
    try:
        signature(method).bind(*args, **options)
    except TypeError:
        return False
    return True


def explains_arguments[S, **P, T](
    method: Callable[Concatenate[S, P], T],
) -> Callable[Concatenate[S, P], T]:
    """Apply `explain_arguments` to the calls of a client's method."""

    @wraps(method)
    def call(self: S, /, *args: P.args, **options: P.kwargs) -> T:
        try:
            return method(self, *args, **options)
        except TypeError as error:
            explain_arguments(error, method, (self, *args), options)
            raise

    return call
