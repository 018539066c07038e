"""Finds out whether a fork of this process can run jobs. A fork has none of its parent's threads.

| the parent has | a fork |
|---|---|
| an accelerator | can neither differentiate nor take a step of an optimizer, even on the CPU |
| another system than Linux | may be aborted by the system's libraries |
| no /proc | cannot find the copies of OpenMP |
| used polars | waits forever if it uses polars too |
| used OpenMP | works with one thread |
| a thread that is using a model | works if it is made between two uses |
"""

import ctypes
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from p2pfl.compute.job import EvaluateJob, FitJob, Job
from p2pfl.compute.remote import is_users
from p2pfl.compute.worker_pool import Portable
from p2pfl.errors import ConfigError
from p2pfl.learn.import_path import load_object
from p2pfl.learn.model import Model
from p2pfl.learn.seeded import seeded

__all__ = ["PolarsSearch", "can_fork", "leads_to_polars", "limit_openmp", "one_thread", "unused"]

_ITEMS = 100  # of a list that are searched; a longer one holds examples, which are all alike
_MAPS = Path("/proc/self/maps")


def can_fork() -> bool:
    """Whether forks can train on this host, whatever their parent has computed."""
    return sys.platform == "linux" and _MAPS.exists() and not torch.accelerator.is_available()


def unused(things: Iterable[object]) -> ExitStack:
    """Wait until no other thread uses these models or the generators, and keep it so. Parent and fork both close it."""
    with ExitStack() as held:
        held.enter_context(seeded(0))
        for model in {thing.module: thing for thing in things if isinstance(thing, Model)}.values():
            held.enter_context(model.lock)
        return held.pop_all()


def limit_openmp() -> None:
    """Give one thread to each copy of GNU OpenMP, such as scikit-learn's. It would wait for those of the parent."""
    mapped = _MAPS.read_text(errors="surrogateescape").splitlines()
    for file in {line.split(maxsplit=5)[-1] for line in mapped if "/libgomp" in line}:
        with suppress(OSError):  # the file was replaced since it was loaded
            ctypes.CDLL(file).omp_set_num_threads(1)


@contextmanager
def one_thread() -> Iterator[None]:
    """Let torch compute as in a fork, since the order of a sum depends on the number of threads."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(before)


class PolarsSearch:
    """Searches the code and the objects of jobs for polars."""

    def __init__(self) -> None:
        self._found: dict[object, bool] = {}  # for the parts of the last jobs

    def finds(self, jobs: Sequence[Job[Any]]) -> bool:
        """Whether this process has loaded polars, and some job may use it."""
        if "polars" not in sys.modules:
            return False
        parts = {part for job in jobs if isinstance(job, Portable) for part in _parts(job)}
        self._found = {part: self._found[part] if part in self._found else leads_to_polars(part) for part in parts}
        return any(self._found.values())


def _parts(job: Portable) -> tuple[object, ...]:
    """The model, the data set, and the import paths of the user's functions."""
    named = (job.spec.function,) if isinstance(job, FitJob) else job.own if isinstance(job, EvaluateJob) else ()
    return job.model, job.shard.dataset, *named


def leads_to_polars(part: Any) -> bool:
    """Whether a model, a data set or the object of an import path may use polars."""
    left: list[Any] = [getattr(part, name, None) for name in ("module", "task", "store")]
    if isinstance(part, str) and ":" in part:
        with suppress(ConfigError):  # the job raises it itself
            left.append(load_object("train.function", part))
    seen: dict[int, object] = {}
    while left:
        each = left.pop()
        if id(each) not in seen:
            seen[id(each)] = each
            if _home(each).partition(".")[0] == "polars":
                return True
            left += _referents(each)
    return False


def _home(value: object) -> str:
    """The name of the module that a module, a class, a function or an object's class is from."""
    if isinstance(value, ModuleType):
        return value.__name__
    return str((value if isinstance(value, type | FunctionType) else type(value)).__module__)


def _referents(value: Any) -> Iterable[object]:
    """The objects that a value can use. The code of installed packages is not searched."""
    if isinstance(value, ModuleType | type | FunctionType):
        if not is_users(_home(value)):
            return ()
        if isinstance(value, FunctionType):
            return _named_by(value)
        return [*vars(value).values(), *(value.__bases__ if isinstance(value, type) else ())]
    if isinstance(value, dict | list | tuple):
        return islice(value.values() if isinstance(value, dict) else value, _ITEMS)
    if isinstance(value, partial):
        return value.func, value.args, value.keywords
    if isinstance(value, MethodType | staticmethod | classmethod):
        return value.__func__, getattr(value, "__self__", None)
    return type(value), *getattr(value, "__dict__", {}).values()


def _named_by(function: FunctionType) -> Iterator[object]:
    """The variables that a function reads from outside, and the modules that it imports."""
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it has no value yet
            yield cell.cell_contents
    codes = [function.__code__]
    for code in codes:
        codes += (each for each in code.co_consts if isinstance(each, CodeType))
        yield from (function.__globals__.get(name, sys.modules.get(name)) for name in code.co_names)
