"""Compression for sums: all clients of a round send the same entries of their updates, so masks and noise still work.

The entries form groups of about 1 / `compress.up.fraction`. A round takes one of each group, in turn from a random
start, so no entry waits long. Without feedback, the server scales what it gets, which is right in the mean. A part
that the server adds up always has feedback; compressed.py says why.

With feedback, a client adds up what it has not sent yet, and trains from the server's model plus this sum. From the
server's model alone, it would make the same correction in each round until an entry's turn, and all of them together
would overshoot. For the same reason, the server's momentum moves an entry only in its turn.
"""

import math
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from p2pfl.learn.compression.settings import UpSpec
from p2pfl.rounds.algorithm import RoleState, as_tensor
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.change import change_of
from p2pfl.rounds.server.strategy import Averaging, Strategy, Trained, Training, WrappedAveraging, WrappedTraining
from p2pfl.rounds.server.wrappers.compressed import coded_lengths
from p2pfl.sums.trees.updates import TensorSpan
from p2pfl.system.offload import offload

__all__ = ["selected"]

_UNSENT = "selection.unsent"


def selected(strategy: Strategy, learner: Learner, spec: UpSpec, *, is_masked: bool = False) -> Strategy:
    """Wrap a strategy so that its updates are the selected entries of differences. Raises ConfigError."""
    selection = _Selection(strategy, learner, spec)
    return replace(
        strategy,
        up=selection.up,
        relative=True,
        central=lambda: _Spreading(strategy.central(), selection),
        local=lambda: _Selecting(strategy.local(), selection, is_masked=is_masked),
    )


class _Selection:
    """The entries of each round. One that must stay exact is a group of its own."""

    def __init__(self, strategy: Strategy, learner: Learner, spec: UpSpec) -> None:
        self.spec, self._strategy, self._seed = spec, strategy, seed_of(learner.seed, "selection")
        self.reference = strategy.reference
        is_alike = strategy.up.sizes[MODEL] == strategy.down.sizes[MODEL]
        self._model_numel = strategy.up.sizes[MODEL] if is_alike else 0
        self._coded = coded_lengths(strategy.up, learner.model)
        sizes = {name: strategy.up.sizes[name] - coded + spec.count(coded) for name, coded in self._coded.items()}
        spans = (
            span
            for name, coded in self._coded.items()
            for span in (
                TensorSpan(spec.count(coded), is_wide=False),
                TensorSpan(strategy.up.sizes[name] - coded, is_wide=True),
            )
        )
        self.up = Payload(learner.model, **sizes).laid_out(tuple(spans))
        parts = strategy.up.sizes.items()
        self.has_feedback = torch.cat([torch.full((n,), spec.feedback or name in strategy.summed) for name, n in parts])
        """For each entry of an update, whether its client keeps what it has not sent."""
        self.is_stateful = not spec.lossless and bool(self.has_feedback.any())

    def at(self, round: int) -> tuple[Tensor, Tensor]:
        """The places of a round's entries, and the sizes of their groups."""
        groups = []
        for name, coded in self._coded.items():
            count, exact = self.spec.count(coded), self._strategy.up.sizes[name] - coded
            groups += [np.diff(np.arange(count + 1) * coded // max(count, 1)), np.ones(exact, np.int64)]
        sizes = np.concatenate(groups)
        drawn = (np.random.PCG64(self._seed).random_raw(len(sizes)) >> 2).astype(np.int64)
        return torch.from_numpy(sizes.cumsum() - sizes + (drawn + round) % sizes), torch.from_numpy(sizes)

    def ahead(self, received: Tensor, unsent: Tensor) -> Tensor:
        """The server's vector, with a client's unsent changes in the model."""
        if len(unsent) != self._strategy.up.numel:  # nothing is kept yet
            return received
        start = received.clone()
        start[: self._model_numel] += unsent[: self._model_numel]
        return start


class _Spreading(WrappedAveraging):
    """The server's half: puts the mean into its places."""

    _sent: Tensor

    def __init__(self, inner: Averaging, selection: _Selection) -> None:
        super().__init__(inner)
        self._selection = selection
        if selection.spec.stateful:
            inner.take_turns()

    def broadcast(self, params: Tensor, round: int) -> Tensor:
        self._sent = self._inner.broadcast(params, round)
        return self._sent

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        whole, (places, sizes) = self._selection.reference(self._sent).clone(), self._selection.at(round)
        whole[places] += mean.where(self._selection.has_feedback[places], mean * sizes)
        return self._inner.absorb(params, whole, share, round)


class _Selecting(WrappedTraining):
    """The client's half."""

    def __init__(self, inner: Training, selection: _Selection, *, is_masked: bool) -> None:
        super().__init__(inner)
        self._is_masked = is_masked
        self._selection, self._unsent = selection, torch.zeros(1)
        self.stateful |= selection.is_stateful

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        start = await offload(len(received), self._selection.ahead, received, self._unsent)
        trained = await self._inner.train(learner, start, round)
        sent, self._unsent = await offload(len(received), self._split, trained.vector, start, round)
        return trained._replace(vector=sent)

    def _split(self, update: Tensor, start: Tensor, round: int) -> tuple[Tensor, Tensor]:
        owed = change_of(update, self._selection.reference(start), is_covered=self._is_masked) + self._unsent
        places, _ = self._selection.at(round)
        sent = owed[places]
        if not self._selection.is_stateful or not math.isfinite(owed.sum()):
            return sent, self._unsent
        return sent, owed.index_fill_(0, places, 0).mul_(self._selection.has_feedback)

    def state(self) -> RoleState:
        return {**self._inner.state(), _UNSENT: self._unsent}

    def resume(self, state: RoleState) -> None:
        self._unsent = as_tensor(state[_UNSENT])
        self._inner.resume({name: value for name, value in state.items() if name != _UNSENT})
