"""Mechanical mutations of the functions in a source file, which are applied in memory."""

from __future__ import annotations

import ast
import copy
import gc
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType

Function = ast.FunctionDef | ast.AsyncFunctionDef
OTHER_BOUNDARY = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
LOG_CALL = re.compile(r"\w*logger\.")
QUOTE_CHARACTERS_MAX = 100

real_path = cache(os.path.realpath)
"""The editable install imports each file through a link."""


@dataclass(frozen=True)
class Mutant:
    path: Path
    function: Function
    """The outermost function that contains the change."""
    original: ast.stmt | ast.expr
    replacement: ast.stmt | ast.expr
    change: str

    @property
    def name(self) -> str:
        place = f"{self.original.lineno}:{self.original.col_offset + 1}"
        return f"{os.path.relpath(self.path)}:{place}: {self.change}"

    @property
    def lines(self) -> set[tuple[str, int]]:
        numbers = range(self.original.lineno, self.original.end_lineno + 1)
        return {(str(self.path), number) for number in numbers}


def mutants_of(path: Path) -> list[Mutant]:
    mutants = [
        Mutant(path, function, node, replacement, change)
        for function in _outermost_functions(_parse(path))
        for statement in function.body
        for node in ast.walk(statement)
        for replacement, change in _mutations(node, function)
    ]
    return sorted(mutants, key=lambda mutant: mutant.original.lineno)


class LoadedFunctions:
    """The function objects of this process, whose code a mutant replaces."""

    def __init__(self) -> None:
        self._by_place: dict[tuple[str, str, int], list[FunctionType]] = defaultdict(list)
        gc.unfreeze()  # `get_objects` omits frozen objects
        for candidate in gc.get_objects():
            if type(candidate) is FunctionType:
                self._by_place[_place(candidate.__code__)].append(candidate)
        gc.freeze()

    def mutate(self, mutant: Mutant) -> None:
        """Apply a mutant for the rest of this process's life."""
        tree = _Replacer(mutant).visit(_parse(mutant.path))
        self._install(tree, mutant.path)

    def recompile(self, path: Path) -> None:
        """Replace a file's functions in the same way, but with unchanged code."""
        self._install(_parse(path), path)

    def load(self, path: Path, source: str) -> None:
        """Replace a file's functions by those in `source`, which begin on the same lines."""
        self._install(ast.parse(source, path), path)

    def _install(self, tree: ast.Module, path: Path) -> None:
        module = compile(ast.fix_missing_locations(tree), path, "exec", dont_inherit=True)
        for code in _nested_code(module):
            for function in self._by_place[_place(code)]:
                function.__code__ = code


class _Replacer(ast.NodeTransformer):
    """Applies a mutant, and drops the other functions, which need not be compiled again.

    The original stays as dead code, so that the function's variables remain the same.
    """

    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant
        self._kept = set(ast.walk(mutant.function))

    def visit(self, node: ast.AST) -> ast.AST:
        if isinstance(node, Function) and node not in self._kept:
            return ast.Pass()
        if node is not self._mutant.original:
            return self.generic_visit(node)
        replacement = self._mutant.replacement
        if isinstance(node, ast.stmt):
            return ast.copy_location(ast.If(ast.Constant(True), [replacement], [node]), node)
        return ast.copy_location(ast.IfExp(ast.Constant(True), replacement, node), node)


@cache
def _parse(path: Path) -> ast.Module:
    return ast.parse(path.read_bytes(), path)


def _place(code: CodeType) -> tuple[str, str, int]:
    return real_path(code.co_filename), code.co_qualname, code.co_firstlineno


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _nested_code(constant)


def _outermost_functions(node: ast.AST) -> Iterator[Function]:
    for child in ast.iter_child_nodes(node):
        if isinstance(child, Function):
            yield child
        else:
            yield from _outermost_functions(child)


def _mutations(node: ast.AST, function: Function) -> Iterator[tuple[ast.stmt | ast.expr, str]]:
    if isinstance(node, ast.BoolOp):
        word = "and" if isinstance(node.op, ast.And) else "or"
        for operand in node.values:
            others = [other for other in node.values if other is not operand]
            rest = ast.BoolOp(node.op, others) if len(others) > 1 else others[0]
            yield rest, f"drop `{_quote(operand)}` from `{word}`"
    elif isinstance(node, ast.Compare):
        for position, operator in enumerate(node.ops):
            if other := OTHER_BOUNDARY.get(type(operator)):
                moved = copy.deepcopy(node)
                moved.ops[position] = other()
                yield moved, f"`{_quote(node)}` becomes `{_quote(moved)}`"
    elif _is_removable(node, function):
        yield ast.Pass(), f"remove `{_quote(node)}`"


def _is_removable(node: ast.AST, function: Function) -> bool:
    """Return whether a node is a call or an assignment whose removal is worth a run.

    Logging changes only a message. Without its first assignment, any use of a name fails.
    """
    match node:
        case ast.Expr(ast.Call() | ast.Await()):
            return not LOG_CALL.match(ast.unparse(node))
        case ast.AugAssign() | ast.Delete():
            return True
        case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target, value=ast.expr()):
            parts = target.elts if isinstance(target, ast.Tuple) else [target]
            return not any(_is_first_assignment(part, function) for part in parts)
    return False


def _is_first_assignment(target: ast.expr, function: Function) -> bool:
    match target:
        case ast.Attribute(value=ast.Name("self")):
            return function.name == "__init__"
        case ast.Name(name):
            return not any(
                _binds(node, name) and node.lineno < target.lineno for node in ast.walk(function)
            )
    return False


def _binds(node: ast.AST, name: str) -> bool:
    match node:
        case ast.Name(id=bound, ctx=ast.Store()) | ast.arg(arg=bound):
            return bound == name
        case ast.Global(names) | ast.Nonlocal(names):
            return name in names
    return False


def _quote(node: ast.AST) -> str:
    text = ast.unparse(node)
    return text if len(text) <= QUOTE_CHARACTERS_MAX else text[:QUOTE_CHARACTERS_MAX] + "..."
