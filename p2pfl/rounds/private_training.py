"""DP-SGD for one seat: each training is charged to the privacy ledger first, and then takes only private steps."""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NoReturn, cast

from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import Work
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.privacy.noise import source_of

if TYPE_CHECKING:
    from p2pfl.privacy.account import Account

__all__ = ["PrivateTraining", "SealedShard", "refuse_read", "sealed", "unsealed"]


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
    _unused: list[tuple[float, int]] = field(default_factory=list)  # rate and steps of trainings that have failed

    def charged(self, shard: Shard, train: TrainSpec, round: int, seed: int) -> PrivateSteps:
        """Charge one training in a round (from 0). After PrivacySpent or JournalError, it must not take place.

        `seed` is that of the training; only `privacy.deterministic_noise` uses it.
        """
        rate, steps = _sampled(shard, train)
        if (rate, steps) in self._unused:
            self._unused.remove((rate, steps))
        elif steps:
            self.account.charge_steps(round, rate, steps)
        return self._steps(shard, self.account.plan.multiplier, seed)

    def failed(self, shard: Shard, train: TrainSpec) -> None:
        """Let the next training use the charge of one that gave no result, so that retries use up no budget."""
        self._unused.append(_sampled(shard, train))

    def noiseless(self, shard: Shard, seed: int) -> PrivateSteps:
        """One clipped sum of all examples. The caller must charge it, and a masked sum must add its noise."""
        return self._steps(shard, 0.0, seed)

    def _steps(self, shard: Shard, multiplier: float, seed: int) -> PrivateSteps:
        spec = self.account.plan.spec
        key = source_of(True, seed, "private steps").draw(32) if spec.deterministic_noise else None
        return PrivateSteps(spec.clip, multiplier, key, shard.persons, shard.stated)


def _sampled(shard: Shard, train: TrainSpec) -> tuple[float, int]:
    """The probability that a step of this training draws an example, and the number of its steps."""
    work = Work.of(shard.stated, train)
    return (work.size / shard.stated if work.steps else 0.0), work.steps
