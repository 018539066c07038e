"""Reads from a script's source what an unnamed call pools, so that sites which pool in another order are found.

Lines, paths and comments prove nothing, since different scripts may make the same calls. Neither do the names of
variables alone. The proof is that one site pools `loss` at a place where another pools `accuracy`, although that other
site has its own call for `loss` right beside it.
"""

from __future__ import annotations

import ast
import hashlib
import linecache
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from types import CodeType, FrameType

from p2pfl.system.users_code import is_users_file

__all__ = ["CallMarks", "marks_of"]

_DEPTH = 3  # frames: the call itself, and two helper functions around it
_MOST_BESIDE = 32  # of one frame, so that a report stays small
_JUMPS = (ast.Return, ast.Continue, ast.Break, ast.Raise)
_SIMPLE = (ast.Expr, ast.Assign, ast.AugAssign, ast.AnnAssign, ast.Return, ast.Assert)


@dataclass(frozen=True, slots=True)
class CallMarks:
    """Hashes of the names in a script's calls. They are empty if its source cannot be read."""

    own: tuple[str, ...] = ()
    """Those of this call, and of the calls of helper functions that have led to it."""
    beside: tuple[str, ...] = ()
    """Those of the calls that the script makes whenever it makes these."""

    def has_elsewhere(self, other: CallMarks) -> bool:
        """Whether this script makes the other's call too, but not here."""
        return any(mark in self.beside and mark not in self.own for mark in other.own)


def marks_of(frame: FrameType | None) -> CallMarks:
    """The marks of the call that a frame is making."""
    own: list[str] = []
    beside: list[str] = []
    for _ in range(_DEPTH):
        if frame is None:
            break
        marks = _marks_at(frame.f_code, frame.f_code.co_filename, frame.f_lasti)
        own += marks.own
        beside += marks.beside
        frame = frame.f_back
    return CallMarks(tuple(own), tuple(beside))


@lru_cache(maxsize=1024)
def _marks_at(code: CodeType, file: str, offset: int) -> CallMarks:
    """`file` is part of the cache's key, since equal code of two files compares equal."""
    if not is_users_file(file):
        return CallMarks()
    try:
        source = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError, ValueError:  # as in a notebook's cell with `%time`, or after an edit of the file
        return CallMarks()
    _, last_line, _, last_column = next(islice(code.co_positions(), offset // 2, None))  # an instruction has two bytes
    for statements, certain in _blocks(source, []):
        for call, statement in _calls_in(statements):
            if (call.end_lineno, call.end_col_offset) == (last_line, last_column):
                # Where `sum(0)` stands in for `sum(rows)`, the two have nothing in common by which to compare them.
                alike = [each for each in _calls_in(certain) if _is_literal(each[0]) == _is_literal(call)]
                nearest = sorted(alike, key=lambda each: abs(each[0].lineno - call.lineno))[:_MOST_BESIDE]
                return CallMarks((_mark(call, statement),), tuple(_mark(*each) for each in nearest))
    return CallMarks()


def _blocks(node: ast.AST, around: list[ast.stmt]) -> Iterator[tuple[list[ast.stmt], list[ast.stmt]]]:
    """Each block of statements, and all statements that run whenever it does. `around`: those for the node itself."""
    # An `else`, or the code after a jump, may hold the call that other sites rightly make in place of this block's.
    is_addition = isinstance(node, ast.If) and not node.orelse and not isinstance(node.body[-1], _JUMPS)
    for _, block in ast.iter_fields(node):
        if isinstance(block, list):
            statements = [each for each in block if isinstance(each, ast.stmt)]
            certain = statements + around if is_addition else statements
            yield statements, certain
            for each in block:
                if isinstance(each, ast.stmt | ast.excepthandler | ast.match_case):
                    yield from _blocks(each, certain)


def _calls_in(statements: list[ast.stmt]) -> Iterator[tuple[ast.Call, ast.stmt]]:
    """The calls of simple statements, except for those that depend on a condition."""
    for statement in statements:
        nodes: list[ast.AST] = [statement] if isinstance(statement, _SIMPLE) else []
        while nodes:
            node = nodes.pop()
            if isinstance(node, ast.Call):
                yield node, statement
            if not isinstance(node, ast.IfExp | ast.BoolOp | ast.Lambda):
                nodes += ast.iter_child_nodes(node)


def _is_literal(call: ast.Call) -> bool:
    return bool(call.args) and isinstance(call.args[0], ast.Constant)


def _mark(call: ast.Call, statement: ast.stmt) -> str:
    """A hash of the names and keys in a call. It has no other constants, which could be the site's private values."""
    parts = statement.targets if _is_literal(call) and isinstance(statement, ast.Assign) else call.args
    words = []
    for node in (node for part in (call.func, *parts) for node in ast.walk(part)):
        match node:
            case ast.Name(id=word) | ast.Attribute(attr=word):
                words.append(word)
            case ast.Subscript(slice=ast.Constant(key)):
                words.append(repr(key))
    return hashlib.blake2b(" ".join(words).encode(), digest_size=4).hexdigest()
