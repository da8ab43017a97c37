"""A decorator for methods that take the parameters of another method."""

from __future__ import annotations

from collections.abc import Callable
from inspect import signature
from typing import Any, Concatenate, TypeVar

S = TypeVar("S")
T = TypeVar("T")


def same_parameters_as[**P](
    model: Callable[Concatenate[Any, P], object],
) -> Callable[[Callable[Concatenate[S, ...], T]], Callable[Concatenate[S, P], T]]:
    """Declare that a method passes all its arguments on to `model`.

    Type checkers, editors and `help` then show the parameters of `model` in the place of `*args`
    and `**options`, and its docstring if the method has none of its own.
    """

    def declare[T, S](method: Callable[Concatenate[S, ...], T]) -> Callable[Concatenate[S, P], T]:
        returned = signature(method).return_annotation
        method.__signature__ = signature(model).replace(return_annotation=returned)  # type: ignore[attr-defined]
        method.__doc__ = method.__doc__ or model.__doc__
        return method

    return declare
