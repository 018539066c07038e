"""Packs a site's objects into JSON and flat arrays, without pickle, and loads them back into those objects.

A number, a text, a truth value or None stands for itself. Anything else is a list that begins with its kind. A file
names no class: the objects that it is loaded into decide the types.
"""

import math
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Mapping, MutableMapping
from inspect import isroutine, unwrap
from typing import Any

import numpy as np

from p2pfl.errors import ConfigError
from p2pfl.modules.stateful import access_to, has_field
from p2pfl.sums.trees.walk import is_jax_key, jax_node
from p2pfl.sums.vectors import Vector
from p2pfl.wire.arrays import bytes_of, is_sharded, is_torch

__all__ = ["Packer", "Unpacker", "fetch_arrays"]

_LARGEST_INTEGER = 2**63 - 1  # that every reader of JSON keeps; a random generator has larger ones
_DEEPEST = 50  # levels; only a value that contains itself has more
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_COLLECTIONS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "deque": deque}


class Packer:
    """Collects the arrays of one file. They are views, so the objects must not change until it is written."""

    def __init__(self, is_elsewhere: Callable[[Any], bool] = lambda value: False) -> None:
        """`is_elsewhere`: whether another part of the file has an object's state."""
        self._is_elsewhere = is_elsewhere
        self.arrays: dict[str, Vector] = {}
        self.on_devices: dict[str, Any] = {}
        """The tensors whose `arrays` are still missing; see `fetch_arrays`."""
        self._depth = 0

    def pack(self, value: Any, name: str) -> Any:
        """Raises ConfigError. `name`: the value's, for that message."""
        if self._depth > _DEEPEST:
            raise ConfigError(f"{name[:60]} contains itself; leave that reference out of local")
        self._depth += 1
        try:
            return self._pack(value, name)
        finally:
            self._depth -= 1

    def _pack(self, value: Any, name: str) -> Any:
        if _is_kept_by_json(value):
            return value
        if type(value) in (int, float):
            return ["int", hex(value)] if type(value) is int else ["float", repr(value)]
        if (access := access_to(value)) is not None:
            return ["code"] if self._is_elsewhere(value) else ["object", self.pack(access.read(), name)]
        if isinstance(value, Mapping):
            items = [[self.pack(key, name), self.pack(child, f"{name}[{key!r}]")] for key, child in value.items()]
            versions = self.pack(getattr(value, "_metadata", None), name)  # a module reads them when it loads
            return [type(value).__name__ if type(value) in _MAPPINGS.values() else "dict", items, versions]
        for kind, collection in _COLLECTIONS.items():
            if isinstance(value, collection):
                children = list(value)
                if not all(map(_is_kept_by_json, children)):  # each save has 625 such numbers of Python's generator
                    children = [self.pack(child, f"{name}[{place}]") for place, child in enumerate(children)]
                return ["named tuple" if hasattr(value, "_make") else kind, children, getattr(value, "maxlen", None)]
        if (node := jax_node(value)) is not None:
            return ["node", [self.pack(child, f"{name}.{field}") for field, child in node[0]]]
        return self._pack_leaf(value, name)

    def _pack_leaf(self, value: Any, name: str) -> list[Any]:
        torch = sys.modules.get("torch")
        jax = sys.modules.get("jax")
        if is_torch(value):
            from p2pfl.modules.tensor_facts import facts_of  # noqa: PLC0415 - needs torch

            facts, part = facts_of(value)
            return ["tensor", self._keep_tensor(part), facts]
        if jax is not None and isinstance(value, jax.Array):
            is_key = is_jax_key(value)
            return ["jax", self.pack(np.asarray(jax.random.key_data(value) if is_key else value), name), is_key]
        if isinstance(value, np.ndarray | np.generic) and not (value.dtype.hasobject or value.dtype.names):
            raw = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
            dtype = value.dtype.name if value.dtype.kind == "V" else value.dtype.str  # bfloat16 has only a name
            return ["array", self._keep(raw), dtype, value.shape, isinstance(value, np.generic)]
        if isinstance(value, bytes):
            return ["bytes", self._keep(np.frombuffer(value, np.uint8))]
        if isroutine(unwrap(value)) or (torch is not None and isinstance(value, torch.dtype | torch.device)):
            return ["code"]  # the script gives it again
        raise ConfigError(
            f"{name} is a {type(value).__name__}, which cannot be saved",
            remedy="give it state_dict and load_state_dict, or keep tensors, arrays, numbers and texts in a dict",
        )

    def _keep_tensor(self, tensor: Any) -> str:
        from p2pfl.modules.mover import is_ordinary  # noqa: PLC0415 - needs torch

        if tensor.is_cpu or not is_ordinary(tensor):
            return self._keep(bytes_of(tensor))
        key = self._next_key()
        self.on_devices[key] = tensor
        return key

    def _keep(self, raw: Vector) -> str:
        key = self._next_key()
        self.arrays[key] = raw
        return key

    def _next_key(self) -> str:
        return str(len(self.arrays) + len(self.on_devices))


def fetch_arrays(packers: Iterable[Packer], snapshot: dict[Hashable, Vector]) -> None:
    """Complete the `arrays` of packers from a snapshot, which first gets all that it lacks in one transfer.

    It has tensors by their types, shapes and checksums, since a `state_dict` may give new objects each time.
    """
    tensors = {(packer, key): tensor for packer in packers for key, tensor in packer.on_devices.items()}
    if not tensors:
        return
    from p2pfl.modules.checksums import checksums_of  # noqa: PLC0415 - needs torch
    from p2pfl.modules.mover import to_host, wait_for  # noqa: PLC0415 - needs torch

    wait_for({each.device for each in tensors.values()})  # another thread may have written them, on its own stream
    sums = checksums_of(tensors, is_ordered=True)
    marks = {place: (each.dtype, each.shape, sums[place]) for place, each in tensors.items()}
    missing = {mark: tensors[place] for place, mark in marks.items() if mark not in snapshot}
    snapshot.update(zip(missing, map(bytes_of, to_host(missing.values())), strict=True))
    for (packer, key), mark in marks.items():
        packer.arrays[key] = snapshot[mark]
        del packer.on_devices[key]


def _is_kept_by_json(value: object) -> bool:
    if type(value) is int:
        return abs(value) <= _LARGEST_INTEGER
    if type(value) is float:
        return math.isfinite(value)
    return value is None or type(value) in (bool, str)


class Unpacker:
    """Loads what a `Packer` has made."""

    def __init__(self, arrays: Mapping[str, Any], tensors: Iterable[Any], moves: Mapping[str, str], spare: str) -> None:
        """`tensors`: those of the model. A saved shard gets the mesh of one of them.

        `moves`: the model's present device for each former one. `spare`: replaces any other that this host lacks.
        """
        self._moves = moves
        self._spare = spare
        self._arrays = arrays
        self._shards = list(filter(is_sharded, tensors))

    def load(self, packed: Any, target: Any) -> None:
        """Load an object, a container, a tensor or an array in place. Raises what its `load_state_dict` raises."""
        value = self._unpack(packed, target, in_place=True)
        if value is not target:
            _copy_into(target, value)

    def _unpack(self, packed: Any, like: Any, *, in_place: bool) -> Any:
        """`like`: the present value in this place, if any. `in_place`: whether containers are the script's own."""
        match packed:
            case ["object", state]:
                return self._object(state, like)
            case ["node", children]:
                return self._node(children, like)
            case [str(kind), list(items), versions] if kind in _MAPPINGS:
                return self._mapping(kind, items, versions, like, in_place=in_place)
            case [str(kind), list(children), longest] if kind in _COLLECTIONS or kind == "named tuple":
                likes = list(like) if isinstance(like, list | tuple) else []
                likes += [None] * (len(children) - len(likes))
                values = [self._unpack(*pair, in_place=in_place) for pair in zip(children, likes, strict=False)]
                return _collection(kind, values, longest, like, in_place=in_place)
            case list():
                return self._leaf(packed, like)
        return packed

    def _object(self, state: Any, like: Any) -> Any:
        if (access := access_to(like)) is None:
            raise ValueError(f"it had an object with a state where it now has a {type(like).__name__}")
        groups = like.param_groups if has_field(like, "param_groups") else ()
        for group in groups:  # a new optimizer has no state whose meshes would do
            self._shards += filter(is_sharded, group["params"])
        access.write(self._unpack(state, access.read(), in_place=False))
        return like

    def _node(self, children: list[Any], like: Any) -> Any:
        if (node := jax_node(like)) is None:
            raise ValueError("it had a node of JAX, whose class the script must give by a first value in that place")
        named, make = node
        return make([self._unpack(each, old, in_place=False) for each, (_, old) in zip(children, named, strict=True)])

    def _mapping(self, kind: str, items: list[Any], versions: Any, like: Any, *, in_place: bool) -> Any:
        likes = like if isinstance(like, Mapping) else {}
        mapping = _MAPPINGS[kind]()
        for packed_key, child in items:
            key = self._unpack(packed_key, None, in_place=False)
            mapping[key] = self._unpack(child, likes.get(key), in_place=in_place)
        if versions is not None and kind == "OrderedDict":
            mapping._metadata = self._unpack(versions, None, in_place=False)
        if not (in_place and isinstance(like, MutableMapping)):
            return mapping if jax_node(likes) is None else type(like)(mapping)
        like.clear()
        like.update(mapping)
        return like

    def _leaf(self, packed: list[Any], like: Any) -> Any:
        match packed:
            case ["float", text]:
                return float(text)
            case ["int", text]:
                return int(text, 16)
            case ["tensor", key, facts]:
                return self._tensor(facts, self._arrays[key], like)
            case ["array", key, dtype, shape, is_number]:
                array = self._arrays[key].copy().view(dtype).reshape(shape)
                return array[()] if is_number else array
            case ["jax", array, is_key]:
                jax = sys.modules["jax"]
                values = self._leaf(array, None)
                values = jax.random.wrap_key_data(values) if is_key else values
                return jax.device_put(values, getattr(like, "sharding", None))
            case ["bytes", key]:
                return self._arrays[key].tobytes()
        return like

    def _device(self, saved: str) -> str:
        """The device of a tensor that the script has not made yet. Nothing would move one in a plain dict."""
        if saved in self._moves:
            return self._moves[saved]
        torch = sys.modules["torch"]
        device = torch.device(saved)
        kind = getattr(torch, device.type, None)
        return saved if kind is not None and (device.index or 0) < kind.device_count() else self._spare

    def _tensor(self, facts: dict[str, Any], raw: Vector, like: Any) -> Any:
        from p2pfl.modules.tensor_facts import as_left, tensor_of  # noqa: PLC0415 - needs torch

        shards = [like] if is_sharded(like) else self._shards
        tensor = tensor_of(facts, raw, like.device if is_torch(like) else self._device(facts["device"]), shards)
        is_parameter = is_torch(like) and (like.requires_grad or isinstance(like, sys.modules["torch"].nn.Parameter))
        if not (is_parameter and like.is_leaf):
            return as_left(tensor, facts)
        _copy_into(like, tensor)  # a model or an optimizer holds it
        return like


def _collection(kind: str, values: list[Any], longest: int | None, like: Any, *, in_place: bool) -> Any:
    if kind == "named tuple":
        if not hasattr(like, "_make"):
            raise ValueError("it had a named tuple, whose class the script must give by a first value in that place")
        return like._make(values)
    if kind == "list" and in_place and isinstance(like, list):
        like[:] = values
        return like
    return deque(values, longest) if kind == "deque" else _COLLECTIONS[kind](values)


def _copy_into(target: Any, value: Any) -> None:
    if target.shape != value.shape:
        raise ValueError(f"it had the shape {tuple(value.shape)}, and now has {tuple(target.shape)}")
    if is_torch(target):
        target.detach().copy_(value)
    else:
        target[...] = value
