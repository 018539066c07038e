"""Finds the messages that a role sends, by reading its source code. No code of the role is run.

A message counts as sent if the role builds it and it is no answer, or if it is an argument of a `tell` or an `ask`.
Functions and classes that the role calls are read too, if they are in its own module, or in p2pfl.node.spread,
p2pfl.peer_protocol, p2pfl.sums, p2pfl.rounds, p2pfl.algorithms or p2pfl.tables.
"""

import ast
import inspect
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import lru_cache
from types import FunctionType, ModuleType
from typing import Any

from p2pfl.errors import ConfigError
from p2pfl.wire.message import Message

__all__ = ["Sends", "Signature", "sends_of", "signature_of"]

_VERBS = {"tell", "tell_all", "ask", "ask_all"}
_SHARED = (
    "p2pfl.node.spread.",
    "p2pfl.consensus.",
    "p2pfl.peer_protocol.",
    "p2pfl.script.",
    "p2pfl.sums.",
    "p2pfl.rounds.",
    "p2pfl.algorithms.",
    "p2pfl.tables.",
)
Resolve = Callable[[ast.expr | None], Any]


@dataclass(frozen=True, slots=True)
class Sends:
    """The message types that a role builds, and those that it sends for sure, including forwarded ones (`told`)."""

    built: set[type[Message]] = field(default_factory=set)
    told: set[type[Message]] = field(default_factory=set)


@dataclass(frozen=True, slots=True)
class Signature:
    """The annotated types of a handler; None for a missing annotation, or one that cannot be resolved."""

    message: Any
    reply: Any
    is_async: bool


def sends_of(role: type) -> Sends:
    """Find the messages that the methods of a role send. Raises ConfigError if the source cannot be read."""
    sends, seen = Sends(), set[object]()
    helpers = (each for _, each in inspect.getmembers_static(role, inspect.isclass))  # such as `clients_type`
    waiting: list[type | FunctionType] = [role, *(each for each in helpers if each.__module__.startswith(_SHARED))]
    while waiting:
        owner = waiting.pop()
        if owner in seen:
            continue
        seen.add(owner)
        own, called = _read(owner, is_role=owner is role)
        sends.built.update(own.built)
        sends.told.update(own.told)
        waiting.extend(
            callee for callee in called if callee.__module__ == role.__module__ or callee.__module__.startswith(_SHARED)
        )
    return sends


@lru_cache(1024)  # most roles share their helpers
def _read(owner: type | FunctionType, *, is_role: bool) -> tuple[Sends, set[Any]]:
    """The messages that a function or a class sends by itself, and the functions and classes that it calls."""
    sends, called = Sends(), set[Any]()
    for tree, resolve in _functions(owner):
        reader = _Reader(resolve, sends, reads_parameters=is_role)
        reader.visit(tree)
        called |= reader.called
    return sends, called


def signature_of(role: type, method: str) -> Signature:
    """Read the annotations of a handler. Raises ConfigError if the source cannot be read."""
    handler = inspect.getattr_static(role, method)
    tree, resolve = _tree(handler), _resolver(handler)
    if not isinstance(tree, ast.FunctionDef | ast.AsyncFunctionDef):
        return Signature(None, None, False)  # a lambda
    parameters = [*tree.args.posonlyargs, *tree.args.args]
    message = resolve(_unquoted(parameters[1].annotation)) if len(parameters) > 1 else None
    returns = _unquoted(tree.returns)
    reply = type(None) if isinstance(returns, ast.Constant) and returns.value is None else resolve(returns)
    return Signature(message, reply, isinstance(tree, ast.AsyncFunctionDef))


class _Reader(ast.NodeVisitor):
    """Reads the source of one function. `called`: the functions and classes that it calls by name."""

    def __init__(self, resolve: Resolve, sends: Sends, *, reads_parameters: bool) -> None:
        self.called: set[Any] = set()
        self._sends = sends
        self._resolve = resolve
        self._reads_parameters = reads_parameters
        self._variables: dict[str, type[Message]] = {}

    def visit_arg(self, node: ast.arg) -> None:
        if self._reads_parameters and (kind := _message(self._resolve(_unquoted(node.annotation)))):
            self._variables[node.arg] = kind

    def visit_Assign(self, node: ast.Assign) -> None:
        kind = self._kind(node.value)
        for target in node.targets:
            if kind and isinstance(target, ast.Name):
                self._variables[target.id] = kind
        self.generic_visit(node)

    def visit_Call(self, node: ast.Call) -> None:
        callee = self._resolve(node.func)
        if kind := _message(callee):
            self._sends.built.add(kind)
        elif isinstance(callee, FunctionType | type):
            self.called.add(callee)
        if isinstance(node.func, ast.Attribute) and node.func.attr in _VERBS:
            self._note_sent(node)
        self.generic_visit(node)

    def visit_Await(self, node: ast.Await) -> None:
        call = node.value
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute) and not _is_self(call.func.value):
            self._note_sent(call)  # an awaited call with a message as argument may forward the message
        self.generic_visit(node)

    def _note_sent(self, call: ast.Call) -> None:
        for argument in (*call.args, *(keyword.value for keyword in call.keywords)):
            if kind := self._kind(argument):
                self._sends.told.add(kind)

    def _kind(self, node: ast.expr) -> type[Message] | None:
        if isinstance(node, ast.Call):
            return _message(self._resolve(node.func))
        return self._variables.get(node.id) if isinstance(node, ast.Name) else None


def _functions(owner: type | FunctionType) -> Iterator[tuple[ast.stmt, Resolve]]:
    """The source of a function, or of all methods of a class and its bases, without those generated by dataclasses."""
    if isinstance(owner, FunctionType):
        yield _tree(owner), _resolver(owner)
        return
    for cls in owner.__mro__:
        tree = _tree(cls) if _is_written_here(cls, owner) else None
        for node in tree.body if isinstance(tree, ast.ClassDef) else ():
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                value = vars(cls).get(node.name)
                function = value.fget if isinstance(value, property) else getattr(value, "__func__", value)
                yield node, _resolver(inspect.unwrap(function) if callable(function) else cls)


def _is_written_here(cls: type, owner: type) -> bool:
    """Whether to read the base class `cls` of `owner`. Classes of libraries know nothing of our messages."""
    package = cls.__module__.partition(".")[0]
    return package in (owner.__module__.partition(".")[0], "p2pfl") and package not in sys.stdlib_module_names


@lru_cache(1024)  # most roles share their base classes
def _tree(written: type | FunctionType) -> ast.stmt:
    try:
        source = inspect.getsource(written)
        whole = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, TypeError, SyntaxError) as error:
        raise ConfigError(
            f"the source of {written.__qualname__} cannot be read; put the role into a file, and check that file"
        ) from error
    first = whole.body[0]
    return first.body[0] if isinstance(first, ast.If) else first


def _resolver(owner: object) -> Resolve:
    """Make a function that finds the object behind a name in the source of `owner`; it returns None for others."""
    known = dict(vars(sys.modules[owner.__module__])) if owner.__module__ in sys.modules else {}
    if isinstance(owner, FunctionType):
        known |= owner.__globals__ | dict(inspect.getclosurevars(owner).nonlocals)

    def resolve(node: ast.expr | None) -> Any:
        match node:
            case ast.Name(name):
                return known.get(name)
            case ast.Attribute(value, name):
                parent = resolve(value)
                return getattr(parent, name, None) if isinstance(parent, ModuleType | type) else None
        return None

    return resolve


def _unquoted(annotation: ast.expr | None) -> ast.expr | None:
    """Parse an annotation that is written as a string; return any other as it is."""
    match annotation:
        case ast.Constant(str(text)):
            return ast.parse(text, mode="eval").body
    return annotation


def _message(value: object) -> type[Message] | None:
    return value if isinstance(value, type) and issubclass(value, Message) else None


def _is_self(node: ast.expr) -> bool:
    return isinstance(node, ast.Name) and node.id == "self"
