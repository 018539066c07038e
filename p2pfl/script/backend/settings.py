"""The arguments that say how a group makes its rounds."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from numbers import Real
from typing import Any, Literal, get_args

import numpy as np

from p2pfl.bounds import ENDLESS
from p2pfl.errors import require
from p2pfl.peer_protocol.calls.identity import MAX_NAME
from p2pfl.peer_protocol.member.options import GroupOptions
from p2pfl.privacy.record_guard import NoisyTraining
from p2pfl.sums.narrow import NARROW_BITS, WIDE_BITS, too_few_bits

__all__ = [
    "LoopSettings",
    "Outliers",
    "checked_bits",
    "checked_name",
    "checked_patience",
    "checked_weight",
    "local_objects",
]

Outliers = Literal["warn", "skip"]
_LEAST_WEIGHT = 1e-12


@dataclass(frozen=True, slots=True)
class LoopSettings:
    """See `Group.rounds`."""

    count: int
    """`ENDLESS` for a loop without a count."""
    momentum: float
    bits: int
    overlap: bool
    local: tuple[Any, ...] = ()
    outliers: Outliers = "warn"
    noise: NoisyTraining | None = None
    names_local: bool = False
    """Whether the script has passed `local`, even an empty one."""
    has_state: Callable[[], bool] = lambda: False
    """Says whether the loop saves a local state by now. Only then must a back end keep the start of a round."""
    first_seed: int | None = None
    """The seed of the fresh first weights in a simulation. A host draws its own."""

    @property
    def is_endless(self) -> bool:
        return self.count >= ENDLESS

    @classmethod
    def checked(
        cls, count: int | None, momentum: float, bits: int, *, overlap: bool, local: object, outliers: Outliers
    ) -> LoopSettings:
        """Raises ConfigError. `bits`: see `checked_bits`."""
        if count is None:
            count = ENDLESS
        is_count = isinstance(count, int | np.integer) and count >= 0
        require(is_count, f"count is {count!r}; it must be a whole number of rounds, as in rounds(model, 100)")
        require(0 <= momentum < 1, f"momentum is {momentum}; it must be at least 0 and below 1")
        require(overlap in (True, False), f"overlap is {overlap!r}; it must be True or False")
        require(count < ENDLESS or not overlap, "overlap gives one model only at the loop's end, so pass a count")
        require(outliers in get_args(Outliers), f'outliers is {outliers!r:.100}; it must be "warn" or "skip"')
        count = min(int(count), ENDLESS)
        objects = local_objects(local)
        return cls(count, float(momentum), bits, bool(overlap), objects, outliers, names_local=local is not None)


def local_objects(local: Any) -> tuple[Any, ...]:
    """The argument `local`, which may be one object without a list."""
    if local is None:
        return ()
    return tuple(local) if isinstance(local, list | tuple | Iterator) else (local,)


def checked_bits(bits: int, options: GroupOptions) -> int:
    """The bits of a mean in this group. Raises ConfigError."""
    is_known = isinstance(bits, int | np.integer) and bits in (*NARROW_BITS, WIDE_BITS)
    require(is_known, f"bits is {bits!r}; it must be 32, 16, or one of 8 down to 4")
    if bits != WIDE_BITS:
        require(options.masked, f"bits is {bits}, but only a masked mean is quantized; leave out bits or masked=False")
        refusal = too_few_bits("bits", bits, len(set(options.peers) - set(options.gone)))
        require(not refusal, refusal)
    return int(bits)


def checked_weight(weight: float) -> float:
    """The weight of a call, as a float. Raises ConfigError."""
    require(weight == 0 or _LEAST_WEIGHT <= weight < math.inf, f"weight is {weight}; it must be 0 or a positive number")
    return float(weight)


def checked_name(field: str, name: object) -> str:
    """The name of a call or of a run. Raises ConfigError."""
    is_valid = isinstance(name, str) and len(name) <= MAX_NAME and name.isprintable()
    require(is_valid, f"{field} is {name!r:.{MAX_NAME}}; it must be a text of at most {MAX_NAME} printable characters")
    return str(name)


def checked_patience(patience: float) -> float:
    """Raises ConfigError."""
    is_valid = isinstance(patience, Real) and not isinstance(patience, bool) and patience >= 0
    require(is_valid, f"patience is {patience!r:.100}; it must be a number of seconds, such as 1800, or math.inf")
    return float(patience)
