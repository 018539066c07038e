"""Makes a user's subclass of `Training`, `Averaging` or `Adapt` safe to write.

The roles share their vectors with messages, journals and, in a simulation, other nodes. The algorithms of p2pfl never
write to them. The hooks of a user's class exchange copies instead, and its state follows from its declaration.
"""

import dis
import inspect
import logging
from collections.abc import Callable, Mapping, MutableMapping, MutableSequence, MutableSet
from difflib import get_close_matches
from functools import cached_property, wraps
from itertools import pairwise
from typing import Any

import numpy as np
from torch import Tensor, nn

from p2pfl.errors import require

__all__ = ["guard"]

log = logging.getLogger("p2pfl.rounds")
_OWN = "own."  # in a state, so that a user's names cannot clash with those of the role
_MUTABLE = (Tensor, nn.Module, np.ndarray, MutableMapping, MutableSequence, MutableSet)


def guard(kind: Any) -> None:
    """Wrap the hooks of a user's class, and derive whether it has a state. Raises ConfigError."""
    name, ours = kind.__name__, [base for base in kind.__mro__ if base.__module__.startswith("p2pfl.")]
    own = {key: each for base in kind.__mro__[-2::-1] if base not in ours for key, each in vars(base).items()}
    methods = {key: each for key, each in own.items() if inspect.isfunction(each) and getattr(kind, key) is each}
    require(not isinstance(kind.remembered, str), f"{name}.remembered is a text; write ({kind.remembered!r},)")
    saves = bool(kind.remembered or kind._remembered) or kind.state is not ours[-1].state
    assigned = sorted({found for key in methods if not key.endswith("init__") for found in _assigned(methods[key])})
    kind._unsaved = () if saves or "remembered" in own else tuple(assigned)
    for hook, method in methods.items():
        if hook[0] != "_" and hook not in ("state", "resume") and any(hook in vars(base) for base in ours):
            setattr(kind, hook, _copying(method))
    hooks = {key for base in ours for key in vars(base) if key[0] != "_"}
    called = {each for method in methods.values() for each in inspect.unwrap(method).__code__.co_names}
    for unused in sorted(key for key in methods.keys() - hooks - called if key[0] != "_"):
        for meant in get_close_matches(unused, hooks - own.keys(), 1, 0.75):
            log.warning("p2pfl never calls %s.%s; did you mean %s?", name, unused, meant)
    if saves:
        _remember(kind)
    if getattr(kind, "stateful", True) is not True and (saves or own.get("stateful") is not False):
        kind.stateful = cached_property(lambda half: saves or bool(assigned) or _holds_mutable(half))
        kind.stateful.__set_name__(kind, "stateful")


def _holds_mutable(half: object) -> bool:
    return any(isinstance(each, _MUTABLE) for each in vars(half).values())


def _assigned(method: Callable[..., Any]) -> set[str]:
    """The attributes that a method sets, by `self.name = ...` or, after a SWAP, by an operator such as `+=`."""
    steps = pairwise(dis.get_instructions(inspect.unwrap(method)))
    stores = ((before, step) for before, step in steps if step.opname == "STORE_ATTR")
    return {step.argval for before, step in stores if before.argrepr.endswith("self") or before.opname == "SWAP"}


def _copied(value: Any) -> Any:
    """A value with copies of its tensors, also of those in mappings and named tuples."""
    if isinstance(value, Tensor):
        return value.clone()
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(map(_copied, value))
    return {key: _copied(each) for key, each in value.items()} if isinstance(value, Mapping) else value


def _copying(hook: Callable[..., Any]) -> Callable[..., Any]:
    """The hook with copies of its arguments, and of its result, which it may have kept to write to it later."""

    def call(half: object, *given: Any, **named: Any) -> Any:
        return _copied(hook(half, *map(_copied, given), **_copied(named)))

    async def wait(half: object, *given: Any, **named: Any) -> Any:
        found = await hook(half, *map(_copied, given), **_copied(named))
        return _copied(found) if getattr(half, "stateful", True) else found

    return wraps(hook)(wait if inspect.iscoroutinefunction(hook) else call)


def _remember(kind: Any) -> None:
    """Add the attributes in `remembered` to the state of a class, which is saved and restored as a copy."""
    save, restore = kind.state, kind.resume

    def state(half: Any) -> Any:
        values = {name: value for name in kind.remembered if (value := getattr(half, name)) is not None}
        for name, value in values.items():
            what = f"{kind.__name__}.remembered has {name!r}, which is a {type(value).__name__}"
            require(isinstance(value, Tensor | int | float | str), f"{what}; keep a tensor, a number or a text there")
        return {**save(half), **{_OWN + name: value for name, value in values.items()}}

    def resume(half: Any, state: Mapping[str, Any]) -> None:
        for name in kind.remembered:
            setattr(half, name, state.get(_OWN + name))
        restore(half, state)

    kind.state, kind.resume = _copying(wraps(save)(state)), _copying(wraps(restore)(resume))
