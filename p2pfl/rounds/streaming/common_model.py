"""The common model: the initial one, plus each round's mean change.

The means are added as integers. So nodes that have the same changes have the same bits, in whatever order they came.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.errors import RemoteProtocolError
from p2pfl.rounds.streaming.change_log import ChangeId, FragmentChange
from p2pfl.rounds.streaming.combination import combined, needed_changes
from p2pfl.rounds.streaming.fragments import Fragments

__all__ = ["CommonModel"]

_UNIT = 2.0**-32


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
