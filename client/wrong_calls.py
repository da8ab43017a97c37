"""The errors for arguments that a client's method does not take."""

from __future__ import annotations

import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import wraps
from inspect import signature
from typing import Any, Concatenate, ParamSpec, TypeVar

P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")

_APPENDS = ("produce", "producer", "transact")
_APPEND_ADVICE = "append to log.partition(stream, key), or to a partition's name such as orders@1"
_NAME_ADVICE = "pass a partition's name, such as orders@1; log.partition(stream, key) gives a key's"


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
        advice = _APPEND_ADVICE if method.__name__ in _APPENDS else _NAME_ADVICE
        text = f"{called} got an unexpected keyword argument 'partition': {advice}"
    error.args = (text,)


def _accepts(
    method: Callable[..., object], args: Sequence[object], options: Mapping[str, object]
) -> bool:
    try:
        signature(method).bind(*args, **options)
    except TypeError:
        return False
    return True


def explains_arguments(method: Callable[Concatenate[S, P], T]) -> Callable[Concatenate[S, P], T]:
    """Apply `explain_arguments` to the calls of a client's method."""

    @wraps(method)
    def call(self: S, /, *args: P.args, **options: P.kwargs) -> T:
        try:
            return method(self, *args, **options)
        except TypeError as error:
            explain_arguments(error, method, (self, *args), options)
            raise

    return call


def explains_async_arguments(
    method: Callable[Concatenate[S, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    """Like `explains_arguments`, for a method that has to remain a coroutine function."""

    @wraps(method)
    async def call(self: S, /, *args: P.args, **options: P.kwargs) -> T:
        try:
            work = method(self, *args, **options)
        except TypeError as error:
            explain_arguments(error, method, (self, *args), options)
            raise
        del args, options  # the method decides how long it keeps the records
        return await work

    return call
