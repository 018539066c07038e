"""Makes loaded weights survive the optimizer's next step, or says why they have not. It needs no torch."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.modules.probe import TensorProbe

__all__ = ["LoadWatch"]

_ROUNDS = 8  # a copy shows within a few rounds, and each sample makes the host wait for the device


class LoadWatch:
    """Watches the loads of one loop of rounds."""

    def __init__(self) -> None:
        self._probes: dict[str, TensorProbe] = {}
        self._rounds_left = _ROUNDS

    @contextmanager
    def loading(self, leaves: Mapping[str, Any]) -> Iterator[None]:
        """A block that writes into these leaves in place. Only torch's tensors among them are watched."""
        kind: Any = getattr(sys.modules.get("torch"), "Tensor", ())
        tensors = {name: leaf for name, leaf in leaves.items() if isinstance(leaf, kind)}
        if not tensors:
            yield
            return
        from p2pfl.modules.masters import refresh_masters  # noqa: PLC0415 - needs torch

        if not self._probes or any(each.is_used for each in self._probes.values()):
            self._renew(tensors)
        yield
        refresh_masters(tensors.values())
        for probe in self._probes.values():
            probe.begin()

    def warning(self) -> str:
        """Call it after a round's training. Returns a sentence if that has undone the load, at most once; else ""."""
        for name, probe in self._probes.items():
            optimizer, copy = probe.finding()
            if copy:
                self.close()
                return (
                    f"the optimizer{optimizer and ' '}{optimizer} keeps its own copy of {name!r}, which pulls the "
                    "model back to this site's old weights and undoes the mean; at the start of each round, copy each "
                    f"parameter into the optimizer's {copy}, or build a new optimizer"
                )
        return ""

    def close(self) -> None:
        """Remove the hooks. Later loads still reach DeepSpeed's master weights."""
        self._rounds_left = 0
        for probe in self._probes.values():
            probe.stop()
        self._probes = {}

    def _renew(self, tensors: Mapping[str, Tensor]) -> None:
        from p2pfl.modules.probe import TensorProbe  # noqa: PLC0415 - needs torch

        if not self._rounds_left:
            self.close()
            return
        self._rounds_left -= 1
        self._probes = {name: TensorProbe(tensors[name], self._probes.get(name)) for name in _chosen(tensors)}


def _chosen(tensors: Mapping[str, Tensor]) -> list[str]:
    """The first, the middle and the last trained matrix, since parts of a model may have different optimizers."""
    names = [name for name, tensor in tensors.items() if tensor.is_floating_point() and tensor.ndim and tensor.numel()]
    names = [name for name in names if tensors[name].requires_grad] or names  # a state dict does not tell
    names = [name for name in names if tensors[name].ndim > 1] or names
    return names if len(names) <= 3 else [names[0], names[len(names) // 2], names[-1]]
