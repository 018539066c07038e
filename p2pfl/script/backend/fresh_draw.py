"""Draws the parameters anew that are still as their layers' initialisers left them.

An initialiser runs on a twin of its layer, with a private generator. So it changes neither the model nor the default
generators, and its draw tells nothing of the site's own one. A wrong judgement replaces a tensor, but shows none.
"""

import hashlib
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pfl.modules.internals import internal
from p2pfl.modules.names import plain_state
from p2pfl.modules.uncompiled import UncompiledMode

__all__ = ["fresh_draws"]

type Values = npt.NDArray[Any]
type Initialiser = Callable[[nn.Module], object]

_LIBRARIES = ("torch.", "torch_geometric.", "transformers.")  # a user's own initialiser may read the site's data
_SAMPLE = 256  # entries; the largest of so many uniform ones is always within a tenth of their bound
_ERRORS = 6  # standard errors, by which two honest draws differ once in 500 million times
_ROUNDED = 0.02  # a draw in half precision has a bias, which would count in a large tensor
_TAIL = 7  # standard deviations, which one in 400 billion normal numbers exceeds


class _Draw(NamedTuple):
    """An initialiser's result for one tensor."""

    values: Values
    sample: Values
    """The values, or more of their distribution if they are few."""
    is_uniform: bool


def fresh_draws(module: nn.Module, own: Mapping[str, Values], seed: int) -> dict[str, Values]:
    """New flat values for those of these parameters that no script has written. `own`: their values, by plain names.

    Equal parameters, such as those of a target network, get the same draw.
    """
    state = plain_state(module)
    # Hugging Face flags what it has loaded from a checkpoint, which counts as no write.
    unloaded = (name for name in own if name in state and not getattr(state[name], "_is_hf_initialized", False))
    names = {id(state[name]): name for name in unloaded}
    left = set(names)
    generator = torch.Generator().manual_seed(seed)
    alike: dict[str, Values] = {}
    # A layer without an initialiser, such as that of GPT-2, fills its parameters once when it is built.
    plain = (layer for layer in module.modules() if _own_initialiser(layer) is None)
    writes = Counter(id(each) for layer in plain for each in layer.parameters(recurse=False))
    for layer, initialise in _initialisers(module):
        wanted = left.intersection(map(id, layer.parameters()))
        if not wanted:
            continue
        twins, draws = _run(initialise, layer, wanted, generator)
        for key, twin in twins.items():
            name = names[key]
            writes[key] += _writes(twin)
            if name not in alike and key in draws and _is_alike(own[name], draws[key]):
                alike[name] = draws[key].values
            # Few steps of a training, or standardised rows, look like a draw. Only the count of writes shows them.
            if name in alike and _writes(state[name]) <= writes[key] + _further_writes(name):
                left.remove(key)
    drawn = {_content(own[name]): alike[name] for key, name in names.items() if key not in left}
    contents = {name: _content(values) for name, values in own.items()}
    return {name: drawn[content] for name, content in contents.items() if content in drawn}


def _content(values: Values) -> bytes:
    return hashlib.blake2b(values.data, digest_size=16).digest()


def _writes(tensor: Tensor) -> int:
    count: int = internal(tensor, "_version")
    return count


def _further_writes(name: str) -> int:
    """PEFT initialises an adapter a second time, and DistributedDataParallel copies the first rank's weights."""
    has_ranks = torch.distributed.is_available() and torch.distributed.is_initialized()
    return int("lora_" in name) + int(has_ranks)


def _initialisers(layer: nn.Module, of_model: Initialiser | None = None) -> Iterator[tuple[nn.Module, Initialiser]]:
    """Each layer with each of its initialisers, the inner ones first. `of_model`: that of Hugging Face around it."""
    if isinstance(layer, getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", ())):
        of_model = internal(layer, "_init_weights")
    for child in layer.children():
        yield from _initialisers(child, of_model)
    for initialise in (_own_initialiser(layer), of_model):
        if initialise is not None and getattr(initialise, "__module__", "").startswith(_LIBRARIES):
            yield layer, initialise


def _own_initialiser(layer: nn.Module) -> Initialiser | None:
    kind = type(layer)
    return getattr(kind, "reset_parameters", None) or getattr(kind, "_reset_parameters", None)


def _run(
    initialise: Initialiser, layer: nn.Module, wanted: set[int], generator: torch.Generator
) -> tuple[dict[int, Tensor], dict[int, _Draw]]:
    """The twins of the wanted parameters, and the draws of those that the initialiser has filled at random."""
    twins: dict[int, Tensor] = {}
    twin = _twin(layer, wanted, twins)
    mode = _PrivateDraws(generator)
    try:
        with torch.no_grad(), torch.device("cpu"), mode:
            initialise(twin)
    except Exception:  # noqa: BLE001 - an initialiser that cannot run on a twin explains nothing, and the site stops
        return {}, {}
    draws = {}
    for key, tensor in twins.items():
        fill = mode.fills.get(tensor.untyped_storage().data_ptr())
        values = tensor.detach().flatten()
        if fill is None or values.isnan().any():
            continue
        operation, bounds = fill
        sample = values
        if len(values) < _SAMPLE:
            sample = operation(values.new_empty(_SAMPLE), *bounds, generator=generator)
        draws[key] = _Draw(values.numpy(), sample.numpy(), operation is torch.ops.aten.uniform_.default)
    return twins, draws


def _twin(layer: nn.Module, wanted: set[int], twins: dict[int, Tensor]) -> nn.Module:
    """A copy of a layer without its numbers. Only the wanted parameters get memory, and are noted in `twins`."""

    def blank(given: Any) -> Any:
        if isinstance(given, nn.Module):
            return _twin(given, wanted, twins)
        if not isinstance(given, Tensor):
            return given
        if id(given) not in wanted:
            return torch.empty(given.shape, dtype=given.dtype, device="meta")
        if id(given) not in twins:  # NaN shows the entries that an initialiser leaves alone
            twins[id(given)] = nn.Parameter(torch.full(given.shape, torch.nan, dtype=torch.float32, device="cpu"))
        return twins[id(given)]

    twin = object.__new__(type(layer))  # a copy would run the layer's own code for pickling, which may refuse
    for key, value in vars(layer).items():
        is_registry = key in ("_parameters", "_buffers", "_modules")
        vars(twin)[key] = {name: blank(each) for name, each in value.items()} if is_registry else blank(value)
    return twin


class _PrivateDraws(UncompiledMode):
    """Makes the random operations of this thread draw from one generator."""

    def __init__(self, generator: torch.Generator) -> None:
        super().__init__()
        self.fills: dict[int, tuple[Any, Any]] = {}
        """The last random operation on each storage, and its further arguments, by the address."""
        self._generator = generator

    def __torch_dispatch__(self, operation: Any, _: Any, given: Any = (), keywords: Any = None) -> Any:
        keywords = keywords or {}
        is_in_place = operation.overloadpacket.__name__.endswith("_")
        if is_in_place and given[0].is_meta:  # torch would import its compiler to do nothing
            return given[0]
        if torch.Tag.nondeterministic_seeded not in operation.tags:
            return operation(*given, **keywords)
        if is_in_place:
            self.fills[given[0].untyped_storage().data_ptr()] = operation, given[1:]
        return operation(*given, **keywords | {"generator": self._generator})  # one that takes none raises


def _is_alike(own: Values, draw: _Draw) -> bool:
    """Whether values have the range, the spread and the mean of a draw."""
    spread = _root_mean_square(draw.sample)
    bound = 1.1 * np.abs(draw.sample).max() if draw.is_uniform else _TAIL * spread
    slack = spread * (_ERRORS / np.sqrt(own.size) + _ROUNDED)
    is_in_range = max(own.max(), -own.min()) <= bound
    is_centred = abs(own.mean(dtype=np.float64) - draw.sample.mean(dtype=np.float64)) < np.sqrt(2) * slack
    return bool(is_in_range and is_centred and abs(_root_mean_square(own) - spread) < slack)


def _root_mean_square(values: Values) -> float:
    return float(np.sqrt(np.einsum("i,i", values, values, dtype=np.float64) / values.size))
