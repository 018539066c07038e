"""Hashes an object of the user's program with everything that it refers to, alike in every process.

A function counts with its code, defaults, closure and the globals that it names, but not with its comments or line
numbers. The code of installed packages counts by name and version. Other objects count as `copy` would see them.
"""

import copyreg
import dis
import importlib.util
import logging
import random
import sys
from collections.abc import Iterator
from functools import cached_property
from types import CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from p2pfl.course.tuning.record import UNKNOWN
from p2pfl.system.users_code import is_users_file

__all__ = ["fingerprint"]

_PLAIN = (type(None), type(...), bool, int, float, complex, str)
_LOOKUPS = frozenset({"globals", "eval", "exec", "__import__"})  # with these, code may use what it does not name
_INCIDENTAL = frozenset({  # attributes that Python adds to classes and modules, and that vary between processes
    "__builtins__", "__cached__", "__dict__", "__doc__", "__file__", "__firstlineno__", "__loader__", "__module__",
    "__path__", "__slotnames__", "__spec__", "__warningregistry__", "__weakref__", "_abc_impl",
    "__annotate_func__", "__annotations_cache__",  # of Python 3.14: one holds the whole class, one comes with use
})  # fmt: skip


def fingerprint(thing: object) -> str:
    """A hash that differs if the object, or anything that it uses, differs; or else `UNKNOWN` and the reason."""
    try:
        return _digest(thing)
    except Exception as error:  # noqa: BLE001 - the user's objects may raise anything when they are taken apart
        return f"{UNKNOWN}{error}"


def _digest(thing: object) -> str:
    digest, left = blake3(), [thing]
    seen: dict[int, tuple[int, object]] = {}  # it holds the objects, so that their ids are not used again
    while left:
        each = left.pop()
        if type(each) in _PLAIN:
            digest.update(f"{each!r},".encode())
        elif type(each) is bytes or type(each) is memoryview:
            digest.update(b"bytes" + blake3(each).digest())
        elif id(each) in seen:
            digest.update(f"again {seen[id(each)][0]},".encode())
        else:
            if type(each) not in (tuple, frozenset):  # Python may or may not share equal constants
                seen[id(each)] = len(seen), each
            parts = _parts(each)
            digest.update(f"{type(each).__name__} of {len(parts)},".encode())
            left += parts
    return digest.hexdigest()


def _parts(thing: Any) -> list[object]:
    """The objects that make up an object."""
    if type(thing) in (list, tuple):
        return [*thing]
    if type(thing) in (dict, MappingProxyType):
        return [*thing.items()]
    if type(thing) in (set, frozenset):
        return [*sorted(map(_digest, thing))]
    match thing:
        case MethodType():
            return [thing.__func__, thing.__self__]
        case staticmethod() | classmethod():
            return [thing.__func__]
        case property():
            return [thing.fget, thing.fset]
        case cached_property():
            return [thing.func]
    is_code = isinstance(thing, FunctionType | CodeType | ModuleType | type)
    return _code_parts(thing) if is_code else _value_parts(thing)


def _code_parts(thing: FunctionType | CodeType | ModuleType | type) -> list[object]:
    match thing:
        case FunctionType():
            return _function_parts(thing)
        case CodeType():
            arguments = thing.co_argcount, thing.co_kwonlyargcount, thing.co_varnames, thing.co_freevars
            return [thing.co_code, thing.co_consts, thing.co_names, thing.co_exceptiontable, arguments]
        case ModuleType():
            return _attributes(thing) if _is_own(vars(thing)) else _installed(thing.__name__)
        case type() if (home := sys.modules.get(thing.__module__)) is None or _is_own(vars(home)):
            return [thing.__qualname__, thing.__bases__, *_attributes(thing)]
    return [thing.__qualname__, *_installed(thing.__module__)]


def _value_parts(thing: Any) -> list[object]:
    """The parts of an object that is no code."""
    if isinstance(thing, torch.Tensor) and thing.layout is torch.strided and not torch.nn.parameter.is_lazy(thing):
        content = thing.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data
        return [str(thing.dtype), tuple(thing.shape), thing.requires_grad, content, vars(thing)]
    if isinstance(thing, np.ndarray) and type(thing) in (np.ndarray, np.memmap) and not thing.dtype.hasobject:
        return [str(thing.dtype), thing.shape, np.ascontiguousarray(thing).reshape(-1).view("B").data]
    generators: Any = random.random, np.random.random
    if isinstance(thing, logging.Logger) or any(thing is each.__self__ for each in generators):
        return []  # a logger decides nothing, and the course seeds these generators
    reducer = copyreg.dispatch_table.get(type(thing))
    reduced = reducer(thing) if reducer else thing.__reduce_ex__(4)
    if isinstance(reduced, str):  # the name of a built-in, or of a function behind a cache
        return [reduced, getattr(thing, "__module__", None), getattr(thing, "__wrapped__", None)]
    return [[*part] if isinstance(part, Iterator) else part for part in reduced]


def _function_parts(function: FunctionType) -> list[object]:
    """An installed function has its closure too, because it may be a decorator around the user's."""
    bound = [cell.cell_contents for cell in function.__closure__ or ()]
    if not _is_own(function.__globals__):
        names = function.__code__.co_qualname, function.__qualname__  # a decorator takes the name of what it wraps
        return [names, *_installed(function.__globals__["__name__"]), bound]
    named = _global_names(function.__code__)
    used = {name: function.__globals__[name] for name in named if name in function.__globals__}
    return [function.__code__, function.__defaults__, function.__kwdefaults__, vars(function), bound, used]


def _global_names(code: CodeType) -> Iterator[str]:
    """The globals that code names. Raises ValueError if it may use other things of the user's."""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for at, step in enumerate(steps):
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            if step.argval in _LOOKUPS:
                raise ValueError(f"{code.co_name} calls {step.argval}")
            yield step.argval
        elif step.opname == "IMPORT_NAME":
            is_relative = bool(steps[at - 2].argval)  # the number of dots is loaded first, and then the names
            spec = None if is_relative else importlib.util.find_spec(step.argval.partition(".")[0])
            places = [] if spec is None else spec.submodule_search_locations or [spec.origin or ""]
            if is_relative or any(place not in ("built-in", "frozen") and is_users_file(place) for place in places):
                raise ValueError(f"{code.co_name} imports a module of yours only when it runs")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _global_names(inner)


def _is_own(namespace: dict[str, Any]) -> bool:
    """Whether these are the globals of a notebook or of a module of the user's."""
    name = namespace.get("__name__", "__main__")
    places = [namespace["__file__"]] if namespace.get("__file__") else namespace.get("__path__", ())
    if places:
        return name == "__main__" or any(map(is_users_file, places))
    parent = sys.modules.get(name.partition(".")[0])  # compiled packages have modules without files
    if "." in name and parent is not None:
        return _is_own(vars(parent))
    return name not in sys.builtin_module_names


def _attributes(owner: type | ModuleType) -> list[object]:
    return [(name, value) for name, value in sorted(vars(owner).items()) if name not in _INCIDENTAL]


def _installed(module: str) -> list[object]:
    """The name and the version of an installed module. p2pfl has none here, since its folders outlast an upgrade."""
    package = module.partition(".")[0]
    return [module, "" if package == "p2pfl" else str(getattr(sys.modules.get(package), "__version__", ""))]
