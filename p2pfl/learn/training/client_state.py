"""The dict `state` that a `train.function` keeps for each client.

Between two trainings it is packed into bytes. So a training cannot change it before it has succeeded, no tensor in it
follows a module that trains on, and it travels to workers and into files without pickle.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
import numpy as np
from torch import Tensor, nn

from p2pfl.errors import require
from p2pfl.journal.state import State
from p2pfl.sums.trees.packing import Packer, Unpacker, fetch_arrays
from p2pfl.wire.arrays import tensor_over

__all__ = ["ClientState", "packed_state", "unpacked_state"]

_ENTRY = "function-state"  # its name in the state of a role
_KEPT = (Tensor, np.ndarray, np.generic, int, float, str, bytes, dict, list, tuple, set)


@dataclass(slots=True)
class ClientState:
    """Holds the packed state of one client. The role that trains saves it together with its own."""

    packed: bytes = b""

    def state(self) -> State:
        """The entries for the state of a role; none if the function has kept nothing."""
        return {_ENTRY: tensor_over(np.frombuffer(self.packed, np.uint8))} if self.packed else {}

    def resume(self, state: State) -> State:
        """Restore it from the state of a role, and return the other entries."""
        self.packed = np.asarray(state[_ENTRY]).tobytes() if _ENTRY in state else b""
        return {name: value for name, value in state.items() if name != _ENTRY}


class _PlainPacker(Packer):
    """Refuses objects, since a function has none that they could be loaded into."""

    def _pack(self, value: Any, name: str) -> Any:
        cure = "keep tensors, arrays, numbers and texts, in plain dicts and lists"
        if hasattr(value, "state_dict"):
            cure = "keep its state_dict(), and load that in the next round"
        # A named tuple or a defaultdict would come back as another type.
        is_special = hasattr(value, "_make") or hasattr(value, "default_factory")
        if isinstance(value, nn.Parameter) and type(value) is not nn.Parameter:  # so would this
            is_special, cure = True, "keep a plain nn.Parameter"
        is_plain = value is None or (isinstance(value, _KEPT) and not is_special)
        require(is_plain, f"{name} is a {type(value).__name__}, which cannot be saved; {cure}")
        return super()._pack(value, name)


def packed_state(state: Mapping[Any, Any], path: str) -> bytes:
    """Raises ConfigError for a value that cannot be saved. `path`: of the function."""
    if not state:
        return b""
    packer = _PlainPacker()
    tree = packer.pack(state, f"in train.function {path!r}, state")
    fetch_arrays([packer], {})
    return msgspec.msgpack.encode((tree, {key: raw.data for key, raw in packer.arrays.items()}), enc_hook=tuple)


def unpacked_state(packed: bytes) -> dict[Any, Any]:
    """A new dict. Its tensors are on their former device, or on the CPU if this host has no such device."""
    state: dict[Any, Any] = {}
    if packed:
        tree, buffers = msgspec.msgpack.decode(packed, type=tuple[Any, dict[str, memoryview]])
        arrays = {key: np.frombuffer(raw, np.uint8) for key, raw in buffers.items()}
        Unpacker(arrays, (), {"cpu": "cpu"}, "cpu").load(tree, state)
    return state
