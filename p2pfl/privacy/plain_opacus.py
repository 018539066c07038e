"""Stops a training with Opacus and without `RecordNoise` whose noise follows from a seed that others can know.

Seeding the generator in secret would not do: a script may seed it again, and the first batches may have been drawn.
"""

import sys
from collections.abc import Callable, Iterable
from typing import Any

from p2pfl.privacy.gate import Gate
from p2pfl.system.collector import instances_of

__all__ = ["PlainOpacus"]

_CHOSEN_SEEDS = 1 << 32  # People choose smaller seeds. torch and a simulation draw larger ones.
_CURE = "make one p2pfl.RecordNoise before the loop, and pass it as noise="


class PlainOpacus:
    """Watches the tensors that one script sends without a `RecordNoise`."""

    def __init__(self, gate: Gate, note: Callable[[str], None]) -> None:
        self._gate = gate
        self._note = note
        self._optimizers: list[Any] | None = None  # None until Opacus is seen

    def watch(self, named: Iterable[tuple[str, Any]]) -> bool:
        """Whether Opacus trains these. Its optimizer marks the parameters, and its wrapper the names of a state."""
        opacus = sys.modules.get("opacus.optimizers")
        if opacus is None:
            return False
        marked = [leaf for name, leaf in named if hasattr(leaf, "summed_grad") or name.startswith("_module.")]
        if marked and self._optimizers is None:  # nothing leads from a parameter to its optimizer
            found = instances_of(opacus.DPOptimizer)
            places = {leaf.data_ptr() for leaf in marked if hasattr(leaf, "data_ptr")}
            self._optimizers = [each for each in found if any(own.data_ptr() in places for own in each.params)]
        return bool(marked)

    def check(self) -> None:
        """Call it before a watched tensor leaves. Raises PolicyError."""
        if self._optimizers is None:
            return
        default = sys.modules["torch"].default_generator
        noisy = [each.generator or default for each in self._optimizers if each.noise_multiplier]
        generators = noisy if self._optimizers else [default]  # it may have been dropped after its round
        if any(each.initial_seed() < _CHOSEN_SEEDS for each in generators):
            cause = "Opacus draws its noise from a seeded generator, so another site can subtract it"
            self._gate.stop("seeded_noise", cause, _CURE)
        elif generators:
            self._note(f"Opacus' accountant forgets its steps in a restart, and its generator is not secure; {_CURE}")
