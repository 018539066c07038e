"""Copies a module so that the copy computes with its own layers.

`deepcopy` alone does not. It shares functions, so a hook, a lambda or a wrapped `forward` would still call the layers
of the original. It also drops gradient hooks, and leaves the weights of a scripted layer tied to the original's.
"""

from collections.abc import Callable, Mapping
from copy import copy, deepcopy
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.gradients import hooks_of, leaves_of, put_hooks
from p2pfl.learn.module_state import computed
from p2pfl.learn.tensor_kinds import carry_kinds, is_same
from p2pfl.system.collector import referents

__all__ = ["copy_of", "flaw_of_copies", "moved_tensors"]

Memo = dict[int, Any]  # as that of `deepcopy`: copies, by the identity of their originals

_DEPTH = 8  # references from a function to a layer; a longer search could cover the whole program


def copy_of(module: nn.Module, given: Memo | None = None, *, closures: bool = True) -> nn.Module:
    """A deep copy. `given`: the objects to use in place of some. `closures`: whether functions follow the copy."""
    memo = computed(module) | (given or {})
    twin = deepcopy(module, memo)
    for layer, other in zip(module.modules(), twin.modules(), strict=True):
        if isinstance(layer, torch.jit.ScriptModule):  # it ignores the memo, and its clones are no leaves
            for name, tensor in (*layer.named_parameters(recurse=False), *layer.named_buffers(recurse=False)):
                setattr(other, name, deepcopy(tensor, memo))
    pairs = zip(module.parameters(), twin.parameters(), strict=True)
    hooks = [(new, deepcopy(hooks_of(old), memo)) for old, new in pairs if new is not old and any(hooks_of(old))]
    if closures:
        _redirect_all(memo)
    for weight, its_hooks in hooks:
        put_hooks(weight, its_hooks)
    carry_kinds(module, twin)
    return twin


def flaw_of_copies(module: nn.Module, loss_of: Callable[[nn.Module], Tensor]) -> str:
    """Try a copy, and say why it cannot train; empty if it can. The trial may write to the module's weights.

    Raises ConfigError if the module is such a copy itself, as of a model that was given as an object.
    """
    weights = dict(module.named_parameters())
    given = {id(each): copy(each) if each.requires_grad else each for each in weights.values()}  # shares memory
    try:
        given |= {id(each): deepcopy(each) for each in weights.values() if type(given[id(each)]) is not type(each)}
        reached = {id(leaf): leaf for leaf in leaves_of(loss_of(copy_of(module, given)))}
    except Exception as error:  # noqa: BLE001 - the user's objects may refuse a copy with any exception
        return f"a copy fails with {error!r}"
    copies = {id(each) for each in given.values()}
    foreign = [leaf for key, leaf in reached.items() if key not in copies and key not in given]
    for name, weight in weights.items():
        if weight.requires_grad and id(weight) in reached:
            return f"a copy still uses the original's {name}"
        if (
            weight.requires_grad
            and id(given[id(weight)]) not in reached
            and any(map(partial(is_same, weight), foreign))
        ):
            raise ConfigError(f"a copy of the model still uses the original's {name}; give a function that builds it")
    return ""


def _redirect_all(memo: Memo) -> None:
    """Replace the functions in all copied objects. That may copy further objects, which then get their turn."""
    done = {id(memo)}  # `deepcopy` keeps the originals under this key
    while fresh := [(key, twin) for key, twin in memo.items() if key not in done and key != id(twin)]:
        for key, twin in fresh:
            done.add(key)
            if type(twin) is MethodType:  # its attributes are those of the original's function
                continue
            if type(twin) is partial:
                state = *_redirected((twin.func, twin.args), memo), twin.keywords, vars(twin)
                twin.__setstate__(state)  # type: ignore[attr-defined]
            held: Any = twin if isinstance(twin, (dict, list)) else getattr(twin, "__dict__", {})
            for place, value in [*(enumerate(held) if isinstance(held, list) else held.items())]:
                if type(value) in (FunctionType, MethodType, tuple) and (new := _redirected(value, memo)) is not value:
                    held[place] = new


def _redirected(value: Any, memo: Memo) -> Any:
    """The same value, unless it has a function that leads to a part of the original."""
    if type(value) is tuple:
        items = tuple(_redirected(each, memo) for each in value)
        return value if all(new is old for new, old in zip(items, value, strict=True)) else items
    if type(value) is MethodType and (function := _redirected(value.__func__, memo)) is not value.__func__:
        return MethodType(function, value.__self__)
    if type(value) is not FunctionType or not _leads_back(value, memo):
        return value
    return memo.get(id(value)) or _function_anew(value, memo)


def _function_anew(old: FunctionType, memo: Memo) -> FunctionType:
    """The same code on the parts of the copy. It shares all other variables with `old`, such as a user's log."""

    def carried(value: Any) -> Any:
        return _redirected(deepcopy(value, memo), memo) if _leads_back(value, memo) else value

    names = [name for name in old.__code__.co_names if id(old.__globals__.get(name)) in memo]
    cells = old.__closure__ or ()
    unfilled = [cell for cell in cells if id(cell) not in memo and _leads_back(cell, memo)]
    memo.update({id(cell): CellType() for cell in unfilled})
    closure = tuple(memo.get(id(cell), cell) for cell in cells)
    new = FunctionType(old.__code__, dict(old.__globals__) if names else old.__globals__, old.__name__, None, closure)
    memo[id(old)] = memo[id(new)] = new  # before its variables, which may lead to the function itself
    for cell in unfilled:
        memo[id(cell)].cell_contents = carried(cell.cell_contents)
    new.__globals__.update({name: carried(old.__globals__[name]) for name in names})
    new.__defaults__ = tuple(map(carried, old.__defaults__ or ()))
    new.__kwdefaults__ = {name: carried(value) for name, value in (old.__kwdefaults__ or {}).items()}
    vars(new).update({name: carried(value) for name, value in vars(old).items()})
    return new


def _leads_back(value: object, memo: Memo) -> bool:
    """Whether a value is, or refers to, an object that has been copied."""
    level = {id(value): value}
    for _ in range(_DEPTH):
        if any(memo.get(key, each) is not each for key, each in level.items()):
            return True
        level = {id(inner): inner for each in level.values() for inner in _referents(each)}
    return False


def _referents(value: object) -> list[Any]:
    if isinstance(value, FunctionType):
        named = map(value.__globals__.get, value.__code__.co_names)  # a hook in a notebook names its model so
        layers = [each for each in named if isinstance(each, (nn.Module, Tensor))]
        return [*(value.__closure__ or ()), value.__defaults__, value.__kwdefaults__, *layers]
    return [] if isinstance(value, (type, ModuleType, Tensor)) else referents(value)


def moved_tensors(module: nn.Module, device: torch.device, there: Mapping[int, Tensor]) -> Memo:
    """A memo for a deep copy of `module`: the tensors of its layers, each on another device and with its own type.

    `there`: the copies that the device has already, by the identity of the original.
    """

    def moved(tensor: Tensor) -> Tensor:
        return there.get(id(tensor), tensor).detach().to(device)

    attributes = (value for layer in module.modules() for value in vars(layer).values() if isinstance(value, Tensor))
    found = {id(tensor): moved(tensor) for tensor in (*attributes, *module.buffers())}
    for weight in module.parameters():
        if issubclass(type(weight), nn.Parameter) and type(weight).to is not Tensor.to:
            # Quantized weights, as those of bitsandbytes, take their scales along, and may move them in place.
            found[id(weight)] = deepcopy(weight).to(device)
        else:
            found[id(weight)] = nn.Parameter(moved(weight), weight.requires_grad)
    return found
