"""All classes of the package, for tests that must notice a new one."""

import importlib
import pkgutil
from collections.abc import Iterator
from functools import cache

import p2pfl

__all__ = ["package_classes"]

# Commands, and modules that import an optional framework, which takes many seconds.
_SKIPPED = (".__main__", ".integrations.lightning", ".integrations.transformers", ".flower.grid")


@cache
def package_classes() -> tuple[type, ...]:
    """Import every module of the package, and return its classes, also those inside other classes.

    Classes that functions make are left out, since they exist only if some earlier test has called that function.
    """
    names = (module.name for module in pkgutil.walk_packages(p2pfl.__path__, "p2pfl."))
    modules = [importlib.import_module(name) for name in names if not name.endswith(_SKIPPED)]
    found = {kind for module in modules for kind in _classes_in(module, module.__name__)}
    return tuple(sorted(found, key=lambda kind: (kind.__module__, kind.__qualname__)))


def _classes_in(holder: object, module: str, prefix: str = "") -> Iterator[type]:
    for value in vars(holder).values():
        if isinstance(value, type) and value.__module__ == module and value.__qualname__.startswith(prefix):
            yield value
            yield from _classes_in(value, module, f"{value.__qualname__}.")
