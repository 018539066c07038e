"""DP-SGD for one seat: each training is charged to the privacy ledger first, and then takes only private steps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.data.dataset import Shard
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.privacy.noise import source_of

if TYPE_CHECKING:
    from p2pfl.privacy.account import Account

__all__ = ["PrivateTraining"]


@dataclass(frozen=True, slots=True)
class PrivateTraining:
    """Gives out the steps of DP-SGD, and only after they are paid for."""

    account: Account

    def charged(self, shard: Shard, train: TrainSpec, round: int, seed: int) -> PrivateSteps:
        """Charge one training in a round (from 0). After PrivacySpent or JournalError, it must not take place.

        `seed` is that of the training; only `privacy.deterministic_noise` uses it.
        """
        work, multiplier = Work.of(shard.stated, train), self.account.plan.multiplier
        if work.steps:
            multiplier = self.account.charge_steps(round, work.size / shard.stated, work.steps)
        return self._steps(shard, multiplier, seed)

    def charged_sum(self, shard: Shard, round: int, seed: int) -> PrivateSteps:
        """Charge one clipped sum of all examples, like `charged`. A secure sum must add its noise."""
        self.account.charge(round)
        return self._steps(shard, 0.0, seed)

    def _steps(self, shard: Shard, multiplier: float, seed: int) -> PrivateSteps:
        spec = self.account.plan.spec
        key = source_of(True, seed, "private steps").draw(32) if spec.deterministic_noise else None
        return PrivateSteps(spec.clip, multiplier, key, shard.persons, shard.stated)
