"""The record of a run that a checker reads, and the violations that it reports."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from torch import Tensor

from p2pfl.journal.certificate import Certificate
from p2pfl.rounds.server.strategy import Strategy
from p2pfl.sim.faults.history import History, HistoryEntry
from p2pfl.sim.register import id_of
from p2pfl.sums.thresholds import Resilience
from p2pfl.wire.session import SessionLimits

__all__ = ["Checker", "Evidence", "Violation", "voters_after"]


@dataclass(frozen=True, slots=True)
class Evidence:
    """A run to check, and the facts needed for it. Its nodes must have trained with a Tracer."""

    history: History
    initial: Tensor
    """The initial model."""
    leading: tuple[int, ...] = ()
    """Seats of servers; none in gossip."""
    equal: bool = True
    """Whether all updates of a round have the same weight in the final models."""
    plain: History | None = None
    """The history of the same run without faults."""
    limits: SessionLimits = field(default_factory=SessionLimits)
    central: bool = False
    """Whether the server adds the noise (central differential privacy), so that its models are charged to a ledger."""
    strategy: Strategy | None = None
    """The server's strategy; None: the mean of the updates is the next model."""
    clients: int = 0
    """The number of clients that train, for strategies that need it."""
    keeps_mean: bool = True
    """Whether averaging on this graph keeps the mean; one-way links may change it."""
    is_open: bool = False
    """Whether nodes may join and leave."""
    in_steps: bool = False
    """Whether nodes train by DP-SGD, so that trainings are charged, and what follows from them is free."""
    voters: tuple[int, ...] = ()
    """The seats that vote on the first round; none if the server is not elected."""
    resilience: Resilience | None = None
    """The faults that masked sums survive. The number of shares that give a secret follows from them."""
    outside_sums: frozenset[int] = frozenset()
    """With masked sums, the voters that do not train."""
    planned: Mapping[int, float] = field(default_factory=dict)
    """The epsilon that the course has planned, by seat."""
    rounds: int = 0
    """The rounds of the course."""
    trainers: frozenset[int] = frozenset()
    """The seats that train for a single server."""
    fewest: int = 1
    """The healthy trainers that a round needs, for the course's privacy or its other rules."""
    longest_round: float = 0.0
    """The seconds for which the course's own settings let a round wait."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant, with an explanation and the entries of the history that show it."""

    invariant: str
    sentence: str
    entries: tuple[HistoryEntry, ...] = ()

    def __str__(self) -> str:
        return f"{self.invariant} is violated: {self.sentence}"


Checker = Callable[[Evidence], Iterator[Violation]]


def voters_after(evidence: Evidence, before: Certificate | None) -> set[str]:
    """The ids of the voters of the round after this one."""
    return set(before.voters if before is not None and before.voters else map(id_of, evidence.voters))
