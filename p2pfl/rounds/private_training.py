"""DP-SGD for one seat: each training is charged to the privacy ledger first, and then takes only private steps."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn, cast

from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError, PrivacySpent
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.privacy.noise import source_of

if TYPE_CHECKING:
    from p2pfl.privacy.account import Account

__all__ = ["PrivateTraining", "SealedShard", "StepsUsed", "refuse_read", "sealed", "unsealed"]


class StepsUsed(PrivacySpent):
    """The node has taken all steps for which its noise was planned."""


def refuse_read(how: str) -> NoReturn:
    """Raise ConfigError for an algorithm that reads protected examples in this way."""
    raise ConfigError(
        f"privacy.unit is 'example', but the algorithm reads examples without noise, by {how}; let it read them only "
        "by learner.fit, or leave out privacy.unit"
    )


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class SealedShard:
    """Stands in for protected examples, and tells only their stated number. It stops mistakes, not malicious code."""

    _shard: Shard

    def __len__(self) -> int:
        return self._shard.stated

    def __bool__(self) -> bool:
        return bool(self._shard)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        refuse_read(f"shard.{name}")


def sealed(shard: Shard | None) -> Shard | None:
    """The examples as an algorithm gets them."""
    return cast("Shard", SealedShard(shard)) if isinstance(shard, Shard) else shard


def unsealed(shard: Shard | SealedShard) -> Shard:
    """The examples themselves, for code that charges what it reads."""
    return shard._shard if isinstance(shard, SealedShard) else shard


@dataclass(slots=True, eq=False)
class PrivateTraining:
    """Gives out the steps of DP-SGD, and only after they are paid for."""

    account: Account
    taken: int = 0  # steps of this process; the ledger may have more, whose result a crash has lost

    def charged(self, shard: Shard, train: TrainSpec, round: int, seed: int) -> PrivateSteps:
        """Charge one training in a round (from 0). After PrivacySpent or JournalError, it must not take place.

        `seed` is that of the training; only `privacy.deterministic_noise` uses it.
        """
        work, multiplier = Work.of(shard.stated, train), self.account.plan.multiplier
        if work.steps:
            self._require_planned(work.steps)
            multiplier = self.account.charge_steps(round, work.size / shard.stated, work.steps)
            self.taken += work.steps
        return self._steps(shard, multiplier, seed)

    def _require_planned(self, steps: int) -> None:
        """Keep the course's epsilon, however often an algorithm trains. The account checks privacy.participations."""
        plan = self.account.plan
        planned = plan.participations * (plan.sampling.steps if plan.sampling else 0)
        if not plan.spec.participations and self.taken + steps > planned:
            raise StepsUsed(
                f"this node has taken {self.taken} of the {planned} steps that [privacy] has planned, and cannot take "
                f"{steps} more; an algorithm that trains twice in a round must divide the steps of [train]"
            )

    def charged_sum(self, shard: Shard, round: int, seed: int) -> PrivateSteps:
        """Charge one clipped sum of all examples, like `charged`. A secure sum must add its noise."""
        self.account.charge(round)
        return self._steps(shard, 0.0, seed)

    def _steps(self, shard: Shard, multiplier: float, seed: int) -> PrivateSteps:
        spec = self.account.plan.spec
        key = source_of(True, seed, "private steps").draw(32) if spec.deterministic_noise else None
        return PrivateSteps(spec.clip, multiplier, key, shard.persons, shard.stated)
