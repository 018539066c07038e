"""Trains one node's model, and keeps the changes that it has not sent yet."""

import torch
from torch import Tensor

from p2pfl.errors import ComputeError, RemoteProtocolError
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.algorithm import Remembering
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.streaming.change_log import FragmentChange
from p2pfl.rounds.streaming.fragments import Fragments, require_sound
from p2pfl.rounds.streaming.messages import MAX_WORK
from p2pfl.system.offload import offload

__all__ = ["LocalWork"]


class LocalWork(Remembering):
    """Trains, and makes changes with error feedback. Its tensors are replaced, and never written to."""

    _remembered = ("_fresh", "_error", "_examples", "_memory")
    _memory: Tensor | None = None  # the state of the optimizer, if it is carried

    def __init__(self, learner: Learner, fragments: Fragments, retain: float, *, carry: bool) -> None:
        """`retain`: the share of the compression error that stays in the node's weights.
        `carry`: whether the optimizer keeps its state between rounds.
        """
        self.fragments = fragments
        self._learner, self._retain = learner, retain
        self._fresh = torch.zeros(fragments.weights)  # learned since each fragment's last turn
        self._error = torch.zeros(fragments.weights)  # left out by compression
        self._examples = torch.zeros(fragments.count, dtype=torch.int64)  # behind `_fresh`, by fragment
        self._memory = torch.empty(0) if carry and learner.has_optimizer_state else None

    async def train(self, common: Tensor, round: int, sent: FragmentChange | None) -> tuple[FitResult, FragmentChange]:
        """Train in a round, and take out its change. `sent`: that of the round before, which `common` still lacks.

        Raises ComputeError if the training fails or diverges; nothing has changed then.
        """
        try:
            start = await offload(len(common), self._start, common, round, sent)
            fitted = await self._learner.fit(start, round, memory=self._memory)
            return fitted, await offload(len(common), self._take, start, fitted, round)
        except RemoteProtocolError as error:
            raise ComputeError(f"local training failed: {error}") from error

    def _start(self, common: Tensor, round: int, sent: FragmentChange | None) -> Tensor:
        start = common.clone()
        start[: len(self._fresh)].add_(self._fresh).add_(self._error, alpha=self._retain)
        if sent is not None:
            self.fragments.of(start, round - 1).add_(self.fragments.decode(sent.packed, round - 1)[0])
        return start

    def _take(self, start: Tensor, fitted: FitResult, round: int) -> FragmentChange:
        fragments, learner, weights = self.fragments, self._learner, len(self._fresh)
        fresh, error = (fitted.params - start)[:weights].add_(self._fresh), self._error.clone()
        require_sound(fresh)
        wanted = fragments.of(error, round).add_(fragments.of(fresh, round))
        packed = fragments.encode(wanted, fitted.params[weights:], seed_of(learner.seed, "change", round, learner.seat))
        wanted -= fragments.decode(packed, round)[0]
        fragments.of(fresh, round).zero_()
        examples = self._examples + _examples_in(learner, fitted)
        work = int(examples[round % fragments.count].clamp(1, MAX_WORK))
        examples[round % fragments.count] = 0
        self._fresh, self._error, self._examples, self._memory = fresh, error, examples, fitted.memory
        return FragmentChange(work, packed)


def _examples_in(learner: Learner, fitted: FitResult) -> float:
    """The examples that a training has gone through. Scripts count equally, since each scales its change itself."""
    if learner.is_script:
        return 0
    batch = min(learner.train.batch_size * learner.train.accumulate, fitted.num_examples)
    return fitted.steps * batch
