"""The parts that fedex, fts and pfedhpo share: the training settings to try, called arms, and one try of an arm."""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from itertools import product
from typing import NamedTuple

import msgspec
from torch import Tensor

from p2pfl.errors import ConfigError, require
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Trained

__all__ = ["EQUAL_ROUNDS", "ArmResult", "ArmSettings", "Configuration", "trained_by", "try_arm"]

_RATES = (0.01, 0.03, 0.1, 0.3, 1.0)
_WORST = 2.0  # the highest loss that counts, relative to the loss before training
Configuration = Mapping[str, int | float]
EQUAL_ROUNDS = (
    Requirement(
        {},
        {"train.schedule": only("constant"), "train.warmup_rounds": only(0)},
        "its rounds are trials, which must have equal conditions",
    ),
    Requirement({}, {"course.endless": UNSET}, "it is a search with a fixed number of trials"),
)
"""The requirements of an algorithm that trains the same model in several rounds."""


@dataclass(frozen=True, slots=True)
class ArmSettings(FedAvgSettings):
    """The settings of an algorithm whose clients try several training settings."""

    over: dict[str, tuple[int | float, ...]] = field(default_factory=dict)
    """Values for settings of [train]. Clients try all combinations: `{ lr = [0.1, 0.3], epochs = [1, 3] }`. Empty:
    learning rates from 0.01 to 1. Clients evaluate them on their held-out examples (partition.holdout), or on their
    training examples if that is 0.
    """

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        known = [each.name for each in fields(TrainSpec)]
        for name, values in self.over.items():
            require(name in known, f"course.over has {name!r}, which [train] does not; take one of {', '.join(known)}")
            require(bool(values), f"course.over.{name} is empty; list what is to be tried, or leave it out")

    @property
    def axes(self) -> Mapping[str, tuple[int | float, ...]]:
        """The values of each setting."""
        return self.over or {"lr": _RATES}

    @property
    def configurations(self) -> list[Configuration]:
        """All combinations of values."""
        return [dict(zip(self.axes, values, strict=True)) for values in product(*self.axes.values())]


def trained_by(train: TrainSpec, configuration: Configuration) -> TrainSpec:
    """Training settings with the values of a configuration. Raises ConfigError for invalid values."""
    try:
        return msgspec.convert({**msgspec.to_builtins(train), **configuration}, TrainSpec, strict=True)
    except msgspec.ValidationError as error:
        raise ConfigError(f"course.over: {error}") from error


class ArmResult(NamedTuple):
    """A trained model, and the loss on the client's held-out examples before and after the training."""

    trained: Trained
    before: float
    after: float

    @property
    def gain(self) -> float:
        """The share of the loss that the training has removed, from -1 to 1."""
        return 1 - self.after / self.before if self.before > 0 else 0.0


async def try_arm(learner: Learner, params: Tensor, round: int, train: TrainSpec) -> ArmResult:
    """Train with these settings. A loss that more than doubles counts as doubled, and the model stays unchanged."""
    now = learner.at(round)
    held = now.validation or now.training_shard
    before = (await learner.evaluate(params, held, own=False)).loss
    found = await learner.fit(params, round, train=train)
    after = (await learner.evaluate(found.params, held, own=False)).loss
    if after <= _WORST * before:
        return ArmResult(Trained(found.params, found.num_examples, found.loss), before, after)
    return ArmResult(Trained(params, len(now.training_shard), before), before, _WORST * before)
