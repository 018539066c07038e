"""All classes of the package, for tests that must notice a new one."""

from __future__ import annotations

import importlib
import pkgutil
from functools import cache

import p2pfl

__all__ = ["package_classes"]

# Commands, and modules that import an optional framework, which takes many seconds.
_SKIPPED = (".__main__", ".integrations.lightning", ".integrations.transformers", ".flower.grid")


@cache
def package_classes() -> tuple[type, ...]:
    """Import every module of the package, and return its classes, also those inside other classes."""
    for module in pkgutil.walk_packages(p2pfl.__path__, "p2pfl."):
        if not module.name.endswith(_SKIPPED):
            importlib.import_module(module.name)
    found, waiting = set(), [object]
    while waiting:
        new = set(type.__subclasses__(waiting.pop())) - found
        found |= new
        waiting += new
    own = (kind for kind in found if str(kind.__module__).startswith("p2pfl."))
    return tuple(sorted(own, key=lambda kind: (kind.__module__, kind.__qualname__)))
