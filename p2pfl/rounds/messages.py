"""The messages between a server and its clients."""

import math
from dataclasses import dataclass

from p2pfl.errors import ImpossibleValue
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["MODEL", "Evaluate", "Finish", "Finished", "Rating", "Score", "Train", "Update", "UpdateLate", "number"]

MODEL = "params"  # the name of the model's vector among the tensors of a message


class Update(Message, reveals=Reveals.UPDATE):
    """The answer to Train: the trained model, and its weight."""

    round: int
    params: Tensors
    num_examples: int | float  # only a script's weight can be a float
    loss: float | None  # over the examples seen in training; None if there were none

    def __post_init__(self) -> None:
        _check_count(self.num_examples)

    @classmethod
    def abstention(cls, round: int) -> Update:
        """The answer of a site whose script has given the weight 0. It has no model."""
        return cls(round, Tensors((), ()), 0, None)

    @property
    def abstains(self) -> bool:
        """Whether this is an `abstention`."""
        return not self.num_examples and not self.params.schema


class Train(Request[Update], reveals=Reveals.COMMON_MODEL, task="finish the round"):
    """Train on your examples, starting from this model. Rounds count from 0."""

    round: int
    params: Tensors
    counted: int | None = None
    """If the server keeps a sum of the clients' states: the round of your last update in it, or -1 if it has none."""


class UpdateLate(Message, reveals=Reveals.NOTHING):
    """The server has stopped waiting for your update, so many seconds after its request. Rounds count from 1."""

    round: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Rating:
    """A client's evaluation of a model: metrics by name, and the number of examples that they were measured on."""

    metrics: dict[str, float]
    num_examples: int
    tested: int | None = None
    """See `num_tested`; None if that equals `num_examples`."""

    def __post_init__(self) -> None:
        _check_count(self.num_examples)
        _check_count(self.num_tested)

    @property
    def num_tested(self) -> int:
        """The number of examples behind the metrics whose names begin with `test_`."""
        return self.num_examples if self.tested is None else self.tested

    def with_tested(self, count: int) -> Rating:
        """The same with this `num_tested`."""
        return Rating(self.metrics, self.num_examples, None if count == self.num_examples else count)


class Score(Message, reveals=Reveals.METRICS):
    """The answer to Evaluate: a rating. A sender that speaks for several clients adds the ratings of each, by seat."""

    rating: Rating
    clients: dict[str, Rating]

    def __post_init__(self) -> None:
        odd = next((seat for seat in self.clients if not seat.isdecimal()), None)
        if odd is not None:
            raise ImpossibleValue(f"{odd!r} is not a seat")


class Evaluate(Request[Score], reveals=Reveals.EVALUATED_MODEL, task="evaluate the model"):
    """Evaluate this model on your own held-out examples."""

    round: int
    params: Tensors
    each: bool  # a node that speaks for several clients must send the ratings of each


class Finished(Message, reveals=Reveals.NOTHING):
    """The client has received the model."""


class Finish(Request[Finished], reveals=Reveals.FINAL_MODEL, task="take the final model"):
    """The course is over. `params` is its result or, if the last round `has_overflowed`, the model before that."""

    rounds: int
    params: Tensors
    has_overflowed: bool = False


def _check_count(num_examples: float) -> None:
    if num_examples < 0:
        raise ImpossibleValue(f"num_examples is {num_examples}; it must not be negative")


def number(value: float | None) -> float | None:
    """Replace NaN and infinity by None, because JSON has neither."""
    return value if value is not None and math.isfinite(value) else None
