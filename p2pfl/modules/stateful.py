"""Reads and writes the state of optimizers, schedulers, modules and random generators. It does not load torch."""

import random
import sys
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np

from p2pfl.errors import require

__all__ = [
    "StateAccess",
    "access_to",
    "default_generators",
    "has_field",
    "is_nnx",
    "is_scheduler",
    "keras_seeds",
    "non_statistics",
    "unseen_library",
]

_METHODS = (
    ("state_dict", "load_state_dict"),
    ("get_state", "set_state"),  # torch.Generator, and numpy's RandomState
    ("getstate", "setstate"),  # random.Random
)


class StateAccess(NamedTuple):
    """The two methods of a stateful object."""

    read: Callable[[], Any]
    write: Callable[[Any], object]


def access_to(value: object) -> StateAccess | None:
    """None for a value without such methods."""
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return StateAccess(lambda: bits.state, partial(setattr, bits, "state"))
    if is_nnx(value):
        nnx = sys.modules["flax.nnx"]
        return StateAccess(lambda: nnx.to_pure_dict(nnx.state(value)), partial(nnx.update, value))
    if _is_of_keras(value, "Variable"):
        return _access_to_variables([value])
    if _is_of_keras(value, "Optimizer"):
        is_built = getattr(value, "built", False)  # it gets its moments only then, so it could not take saved ones
        require(is_built, "local has a Keras optimizer that is not built; call its build(model.trainable_variables)")
        return _access_to_variables(getattr(value, "variables", []))
    for names in _METHODS:
        read, write = (getattr(value, name, None) for name in names)
        if callable(read) and callable(write) and not isinstance(value, type):
            return StateAccess(read, write)
    return None


def _is_of_keras(value: object, kind: str) -> bool:
    return isinstance(value, getattr(sys.modules.get("keras"), kind, ()))


def _access_to_variables(variables: list[Any]) -> StateAccess:
    def write(values: list[Any]) -> None:
        for variable, each in zip(variables, values, strict=True):
            variable.assign(each)

    return StateAccess(lambda: [each.numpy() for each in variables], write)


def unseen_library(module: Any) -> str:
    """The library whose optimizers may train a model, and which no hook shows. `module`: None for a pytree."""
    if module is not None:
        return "Keras" if any(_is_of_keras(each, "Layer") for each in module.modules()) else ""
    return next((name for name in ("optax", "Keras") if name.lower() in sys.modules), "")


def keras_seeds(module: Any) -> dict[str, object]:
    """Keras gives each dropout layer a generator of its own, which is not sent. `module`: None for a pytree."""
    layers = [] if module is None else [each for each in module.modules() if _is_of_keras(each, "Layer")]
    seeds = {id(each): each for layer in layers for each in layer.variables if each.name == "seed_generator_state"}
    return {f"keras:{number}": each for number, each in enumerate(seeds.values())}


def is_scheduler(value: object) -> bool:
    """Those of torch, timm and accelerate have no common base, but all say so in its name."""
    is_named = any("Scheduler" in kind.__name__ for kind in type(value).__mro__)
    return is_named and hasattr(value, "load_state_dict")


def is_nnx(value: object) -> bool:
    """Whether this is a module, an optimizer or another object of Flax NNX. Unlike other pytrees, they change."""
    nnx = sys.modules.get("flax.nnx")
    kind: Any = getattr(nnx, "Pytree", None) or getattr(nnx, "Object", ())  # the latter in older versions
    return isinstance(value, kind)


def non_statistics(tree: object) -> set[int]:
    """The ids of the arrays in NNX's variables other than `BatchStat`. A parameter may be called `mean` too."""
    nnx = sys.modules.get("flax.nnx")
    if nnx is None:
        return set()
    leaves = sys.modules["jax"].tree.leaves
    parts = leaves(tree, is_leaf=lambda part: isinstance(part, nnx.Variable))
    others = [part for part in parts if isinstance(part, nnx.Variable) and not isinstance(part, nnx.BatchStat)]
    return set(map(id, leaves(others)))


def has_field(value: object, name: str) -> bool:
    """As `hasattr`, for the fields by which torch's helpers are known. NNX's `Rngs` would answer to any name."""
    return not is_nnx(value) and hasattr(value, name)


def default_generators() -> dict[str, object]:
    """The generators that dropout and shuffling draw from, by name. It starts no device."""
    found: dict[str, object] = {"python": random, "numpy": np.random}
    if (torch := sys.modules.get("torch")) is None:
        return found
    found["torch"] = torch.default_generator
    for number, generator in enumerate(torch.cuda.default_generators):
        found[f"cuda:{number}"] = generator
    if torch.backends.mps.is_available():
        found["mps"] = SimpleNamespace(get_state=torch.mps.get_rng_state, set_state=torch.mps.set_rng_state)
    return found
