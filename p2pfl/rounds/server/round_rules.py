"""The rules of a round: how many clients are asked, how long the server waits, and which updates count."""

import math
from dataclasses import dataclass, field

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.rounds.server.client_sampling import SamplerSpec

__all__ = ["RoundRules"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundRules:
    """The rules of a round, as plain values.

    >>> rules = RoundRules(fraction=0.1, over_selection=0.3, quorum=0.8)
    >>> rules.asked(100), rules.enough(100)
    (13, 8)
    """

    fraction: float = 1.0  # the share of the clients that forms a cohort
    most_asked: int = 0  # the largest cohort, with over-selection; 0: no limit
    over_selection: float = 0.0  # the share of additional clients, relative to the cohort
    quorum: float = 1.0  # the share of the cohort whose updates are enough
    deadline_seconds: float = 0.0  # 0: none
    adaptive: bool = False  # whether the deadline follows the time that rounds take
    grace_seconds: float = 0.0  # time for late clients once the quorum is reached
    rejoin_seconds: float = 0.0  # time for clients that are cut off to return
    min_clients: int = 0  # a round needs so many linked clients, and at least one
    exclude_after: int = 0  # exclude a client after so many failures in a row; 0: never
    most_examples: float = 100_000_000  # the most examples that one update may claim
    by_examples: bool = True  # weight updates by their numbers of examples, or else equally
    unseen: float = 0.0  # the share of the clients that never train
    sampling: SamplerSpec = field(default_factory=SamplerSpec)  # how the cohort is drawn
    robust: RobustSpec = field(default_factory=RobustSpec)  # how the updates are combined

    def asked(self, clients: int) -> int:
        """The number of clients to ask, out of `clients`."""
        return min(clients, self.most_asked or clients, _ceil(self.expected(clients) * (1 + self.over_selection)))

    def enough(self, clients: int) -> int:
        """The number of updates that ends a round."""
        return max(1, _ceil(self.expected(clients) * self.quorum))

    def unseen_of(self, clients: int) -> int:
        """The number of clients that never train, out of `clients`. At least one always trains."""
        return min(round(self.unseen * clients), clients - 1) if self.unseen else 0

    def expected(self, clients: int) -> int:
        """The size of a cohort, without over-selection and quorum."""
        return max(1, min(round(self.fraction * clients), self.most_asked or clients))


def _ceil(number: float) -> int:
    return math.ceil(number - 1e-9)  # 10 * (1 + 0.1) is a little more than 11
