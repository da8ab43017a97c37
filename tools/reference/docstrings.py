"""Extraction of module, function and field docstrings for the generated reference."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap


def paragraphs(documented: object) -> list[str]:
    """Return the docstring of a module or a function, each paragraph as one line."""
    text = inspect.getdoc(documented)
    if not text:
        raise ValueError(f"{documented} has no docstring: its first line is its title")
    return [" ".join(each.split()) for each in re.split(r"\n\s*\n", text)]


def attributes(kind: type) -> dict[str, str]:
    """Return the docstrings of the fields of a class and its bases, by their public names."""
    found: dict[str, str] = {}
    for base in kind.__mro__[::-1]:
        if base.__module__.startswith(("cute_logger.", "tools.")):
            found |= _attributes(base)
    names = getattr(kind, "__struct_fields__", ())
    public = dict(zip(names, getattr(kind, "__struct_encode_fields__", ()), strict=True))
    return {public.get(name, name): text for name, text in found.items()}


def _attributes(kind: type) -> dict[str, str]:
    (tree,) = ast.parse(textwrap.dedent(inspect.getsource(kind))).body
    assert isinstance(tree, ast.ClassDef)
    found = {}
    for field, text in zip(tree.body, tree.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(text, ast.Expr)
            and isinstance(text.value, ast.Constant)
        ):
            found[ast.unparse(field.target)] = " ".join(str(text.value.value).split())
    return found
