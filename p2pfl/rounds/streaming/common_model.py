"""The common model: the initial one, plus each round's mean change. A change is that of one fragment of the model.

The means are added as integers. So nodes that have the same changes have the same bits, in whatever order they came.

A robust rule combines the changes of a round so that a malicious one does little harm. It uses only sorting, integers,
and single products and sums in a fixed order, which all processors compute alike. The rules of a server multiply
matrices, and cannot promise that.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.compression.entropy import codec
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.learn.model import Model
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.wrappers.compressed import STATISTICS, Coded
from p2pfl.rounds.streaming.change_log import ChangeId, FragmentChange

__all__ = ["STREAMING_RULES", "CommonModel", "Fragments", "combined", "needed_changes", "require_sound"]

_UNIT = 2.0**-32
_LARGEST = 1e6  # change of one weight; the common model has a fixed range
STREAMING_RULES = ("norm-bound", "median", "trimmed-mean")
"""The robust rules for nodes that stream."""
_OUTLIER = 10.0  # without a rule, a change is clipped to this many times the median norm
_NORM_BITS = 15  # of each number, in a norm


class Fragments:
    """Fragment f of F has every F-th weight, from the f-th on. Rounds send them in turn.

    Running statistics are sent with each fragment, uncompressed, as values and not as changes.
    """

    def __init__(self, model: Model, count: int, spec: UpSpec) -> None:
        """Raises ConfigError if the model cannot be divided or compressed in this way."""
        self.model, self.count = model, count
        self.weights = model.layout.trainable_numel
        require(count <= self.weights, f"course.fragments is {count}; lower it to the model's {self.weights} weights")
        self._size = -(-self.weights // count)
        rest = model.layout.numel - self.weights
        plain = Payload(model, params=self._size, **({STATISTICS: rest} if rest else {}))
        self.parts = Coded(plain, model, spec.contraction, codec(spec.entropy))

    def of(self, vector: Tensor, round: int) -> Tensor:
        """A view of the weights that are sent in a round."""
        return vector[round % self.count : self.weights : self.count]

    def encode(self, change: Tensor, statistics: Tensor, seed: int) -> Tensor:
        """The bytes for the change of a fragment."""
        return self.parts.encode(torch.cat((change, torch.zeros(self._size - len(change)), statistics)), {}, seed)[0]

    def decode(self, packed: Tensor, round: int) -> tuple[Tensor, Tensor]:
        """The change and the running statistics. Raises RemoteProtocolError if they are of no use."""
        vector, initial = self.parts.decode(packed), self.model.initial
        change, statistics = vector[: len(self.of(initial, round))], vector[self._size :]
        require_sound(change)
        if not (statistics.isfinite() | (statistics == initial[self.weights :])).all():  # a mask may be infinite
            raise RemoteProtocolError("its running statistics have NaN or infinite numbers; lower train.lr")
        return change, statistics


def require_sound(change: Tensor) -> None:
    """Raise RemoteProtocolError for a change that would ruin the common model."""
    low, high = change.aminmax()
    if not -_LARGEST < low <= high < _LARGEST:
        raise RemoteProtocolError("its change has NaN or huge numbers; lower train.lr")


@dataclass(frozen=True, slots=True, eq=False)
class CommonModel:
    """A value that never changes, so other threads may compute with it."""

    fragments: Fragments
    gain: float  # the factor of each mean
    total: Tensor  # (weights,) int64: the sum of the means, in _UNIT
    statistics: Tensor  # the mean of the latest round
    applied: frozenset[ChangeId] = frozenset()  # the changes in `total`, as far as the log still has them
    refused: Mapping[ChangeId, str] = field(default_factory=dict)  # the newest that count as nothing, and why
    rule: RobustSpec = field(default_factory=RobustSpec)  # combines the changes of a round

    @classmethod
    def initial(cls, fragments: Fragments, gain: float, rule: RobustSpec | None = None) -> CommonModel:
        """The model before any change."""
        weights = fragments.weights
        total, statistics = torch.zeros(weights, dtype=torch.int64), fragments.model.initial[weights:]
        return cls(fragments, gain, total, statistics, rule=rule or RobustSpec())

    def params(self) -> Tensor:
        """The model as a new flat vector."""
        weights = self.total.float().mul_(_UNIT).add_(self.fragments.model.initial[: len(self.total)])
        return torch.cat((weights, self.statistics))

    def before(self, round: int, changes: Mapping[ChangeId, FragmentChange]) -> CommonModel:
        """The model with all of a log's changes before this round, and with none of its later ones."""
        old, new = self.applied.intersection(changes), frozenset(each for each in changes if each.round < round)
        if old == new:
            return replace(self, applied=new, refused={})
        total, statistics, refused = self.total.clone(), self.statistics, dict[ChangeId, str]()
        for at in sorted({each.round for each in old ^ new}):
            decoded = {}
            for each in sorted(each for each in old | new if each.round == at):
                try:
                    decoded[each] = changes[each].work, *self.fragments.decode(changes[each].packed, at)
                except RemoteProtocolError as error:
                    refused |= {} if each in old else {each: str(error)}
            part = self.fragments.of(total, at)
            for sign, counted in ((-1, old), (1, new)):
                terms = [term for each, term in decoded.items() if each in counted]
                if len(terms) >= needed_changes(self.rule):
                    mean = combined([(work, change) for work, change, _ in terms], self.rule)
                    part.add_((mean * (self.gain / _UNIT)).long(), alpha=sign)
                    if sign > 0 and at == max(new).round and len(statistics):
                        rule = replace(self.rule, rule="median") if self.rule.rule == "norm-bound" else self.rule
                        statistics = combined([(work, values) for work, _, values in terms], rule)
        return replace(self, total=total, statistics=statistics, applied=new, refused=refused)


def needed_changes(spec: RobustSpec) -> int:
    """The number of changes that a round needs, so that most of them are honest."""
    return 2 * spec.liars + 1


def combined(terms: Sequence[tuple[int, Tensor]], spec: RobustSpec) -> Tensor:
    """The mean change of a round, from each node's work and vector. A robust rule gives all the same weight.

    >>> terms = [(1, torch.tensor([1.0])), (1, torch.tensor([2.0])), (2, torch.tensor([1024.0]))]
    >>> combined(terms, RobustSpec()), combined(terms, RobustSpec(rule="median"))
    (tensor([10.7500]), tensor([2.]))
    """
    works, vectors = [work for work, _ in terms], [vector for _, vector in terms]
    if spec.plain:
        return _mean(_clipped(vectors, _OUTLIER), works)
    if spec.rule == "norm-bound":
        kept = _clipped(vectors, 1.0, spec.radius)
    else:
        cut = (len(terms) - 1) // 2 if spec.rule == "median" else spec.byzantine
        kept = list(torch.stack(vectors).sort(dim=0).values[cut : len(terms) - cut])
    return _mean(kept, [1] * len(kept))


def _clipped(vectors: Sequence[Tensor], factor: float, radius: float = 0.0) -> list[Tensor]:
    """The vectors, shortened to `radius`, or else to `factor` times their median norm."""
    norms = [_norm(vector) for vector in vectors]
    radius = radius or factor * sorted(norms)[len(norms) // 2]
    return [
        vector if norm <= radius else torch.where(vector.isfinite(), vector * (radius / norm), vector)
        for vector, norm in zip(vectors, norms, strict=True)
    ]


def _norm(vector: Tensor) -> float:
    """The norm of a vector's finite numbers, from their leading bits. The order of the sum does not matter."""
    finite = vector.nan_to_num(0.0, 0.0, 0.0)
    largest = float(finite.abs().max()) if len(finite) else 0.0
    unit = 2.0 ** max(-100, math.frexp(largest)[1] - _NORM_BITS)
    return math.sqrt(int(finite.div_(unit).int().square_().sum())) * unit


def _mean(vectors: Sequence[Tensor], works: Sequence[int]) -> Tensor:
    whole = sum(works)
    shares = (vector * (work / whole) for work, vector in zip(works, vectors, strict=True))
    mean = next(shares)
    for share in shares:
        mean += share
    return mean
