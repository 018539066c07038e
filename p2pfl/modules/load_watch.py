"""Sees to it that a training begins at the loaded weights, or says why it has not. It needs no torch."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.modules.probe import TensorProbe

__all__ = ["LoadWatch"]

# An optimizer's copy shows within a few rounds, and each sample makes the host wait for the device. So later rounds
# follow one tensor, and only up to its first gradient.
_FULL_ROUNDS = 8


class LoadWatch:
    """Watches the loads of one loop of rounds."""

    def __init__(self, *, is_in_place: bool = True) -> None:
        """Without `is_in_place`, a load reaches the training only if the script takes it; see `note_taken`."""
        self._probes: dict[str, TensorProbe] = {}
        self._rounds = 0
        self._is_closed = False
        self._is_in_place = is_in_place
        self._is_taken = True  # since the last update

    def note_taken(self) -> None:
        self._is_taken = True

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

    def warning(self, *, is_sent: bool = True) -> str:
        """Call it after a round's training. Returns a sentence if that has undone the load, at most once; else "".

        A site that sends nothing may train what it likes.
        """
        for probe in self._probes.values():
            probe.end()
        sentence = self._finding() if is_sent and not self._is_closed else ""
        self._is_taken = self._is_in_place
        if sentence:
            self.close()
        return sentence

    def _finding(self) -> str:
        if not self._is_taken:
            return (
                "this round's training has not begun at the global model, so the mean is undone; JAX's arrays cannot "
                "be loaded in place, so take them from round.state at the start of each round"
            )
        for name, probe in self._probes.items():
            if probe.has_gone_back():
                return (
                    f"this round's training has begun at this site's earlier weights of {name!r}, and not at the "
                    "global model, so the mean is undone. If it resumes from a checkpoint, leave that out, and keep "
                    "the optimizer between rounds. If it works on a copy, such as master weights, load the model into "
                    "that at the start of each round"
                )
            optimizer, copy = probe.undoing()
            if copy:
                return (
                    f"the optimizer{optimizer and ' '}{optimizer} keeps its own copy of {name!r}, which pulls the "
                    "model back to this site's old weights and undoes the mean; at the start of each round, copy each "
                    f"parameter into the optimizer's {copy}, or build a new optimizer"
                )
        return ""

    def close(self) -> None:
        """Remove the hooks. Later loads still reach DeepSpeed's master weights."""
        self._is_closed = True
        for probe in self._probes.values():
            probe.stop()
        self._probes = {}

    def _renew(self, tensors: Mapping[str, Tensor]) -> None:
        from p2pfl.modules.probe import TensorProbe  # noqa: PLC0415 - needs torch

        if self._is_closed:
            return
        self._rounds += 1
        is_brief = self._rounds > _FULL_ROUNDS
        names = _chosen(tensors)[-1:] if is_brief else _chosen(tensors)  # the last one is trained also in fine-tuning
        for probe in self._probes.values():
            probe.stop()
        self._probes = {name: TensorProbe(tensors[name], self._probes.get(name), is_brief=is_brief) for name in names}


def _chosen(tensors: Mapping[str, Tensor]) -> list[str]:
    """The first, the middle and the last trained matrix, since parts of a model may have different optimizers."""
    names = [name for name, tensor in tensors.items() if tensor.is_floating_point() and tensor.ndim and tensor.numel()]
    names = [name for name in names if tensors[name].requires_grad] or names  # a state dict does not tell
    names = [name for name in names if tensors[name].ndim > 1] or names
    return names if len(names) <= 3 else [names[0], names[len(names) // 2], names[-1]]
