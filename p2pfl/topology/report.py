"""Measures a topology: its size, its cost per round, and the number of rounds until all nodes agree."""

import math
from dataclasses import dataclass

from p2pfl.topology.graph import Topology
from p2pfl.topology.mixing import rounds_to, schedule_rounds, schedule_sigma
from p2pfl.topology.schedule import Schedule

__all__ = ["TopologyReport", "describe", "diameter"]

_SAMPLED_ROUNDS = 50  # for a schedule that never repeats


@dataclass(frozen=True, slots=True)
class TopologyReport:
    """The result of `describe`.

    For changing schedules, edges and degrees are those of one round, and the diameter is that of all links together.
    """

    family: str
    n: int
    edges: float
    degree_min: int
    degree_mean: float
    degree_max: int
    diameter: int | None  # None if some seats cannot be reached
    gap: float  # 1 - σ2, from 0 (never agrees) to 1 (agrees in one round); an average per round if rounds differ
    rounds: float  # until differences have shrunk to 1e-3; infinite if they never do
    symmetric: bool
    period: int | None  # 1 if all rounds have the same graph, None if they never repeat

    def rows(self) -> list[tuple[str, str]]:
        """The label and value of each measure, for a table."""
        degree = f"{self.degree_min} / {self.degree_mean:.3g} / {self.degree_max}"
        period = (
            "never repeats" if self.period is None else "fixed" if self.period == 1 else f"repeats after {self.period}"
        )
        return [
            ("family", self.family),
            ("seats", str(self.n)),
            ("edges", f"{self.edges:g}"),
            ("degree min / mean / max", degree),
            ("diameter", "not connected" if self.diameter is None else str(self.diameter)),
            ("spectral gap", f"{self.gap:.4f}"),
            ("rounds to 1e-3", "never" if math.isinf(self.rounds) else f"{self.rounds:g}"),
            ("links", "two-way" if self.symmetric else "one-way"),
            ("rounds", period),
        ]


def describe(schedule: Schedule) -> TopologyReport:
    """Measure a topology or a schedule. O(n³): about a second for 1,000 seats.

    >>> describe(Topology.from_edges(3, [(0, 1), (1, 2)])).rows()[3]
    ('degree min / mean / max', '1 / 1.33 / 2')
    """
    shown = [schedule.at(t) for t in range(schedule.period or _SAMPLED_ROUNDS)]
    degrees = [len(others) for topology in shown for others in topology.adjacency]
    periodic_rounds = schedule_rounds(schedule) if schedule.period else None
    sigma = schedule_sigma(schedule)
    return TopologyReport(
        family=schedule.family,
        n=schedule.n,
        edges=sum(len(topology.edges) for topology in shown) / len(shown),
        degree_min=min(degrees),
        degree_mean=sum(degrees) / len(degrees),
        degree_max=max(degrees),
        diameter=diameter(schedule.union),
        gap=1 - sigma,
        rounds=rounds_to(sigma) if periodic_rounds is None else periodic_rounds,
        symmetric=all(topology.is_symmetric for topology in shown),
        period=schedule.period,
    )


def diameter(topology: Topology) -> int | None:
    """The number of hops between the two most distant seats; None if some seat cannot be reached from another."""
    everybody = (1 << topology.n) - 1
    reached = [1 << seat for seat in range(topology.n)]  # a bit for each seat that can be reached within `hops`
    hops = 0
    while any(seats != everybody for seats in reached):
        wider = []
        for seat, seats in enumerate(reached):
            for other in topology.neighbors(seat):
                seats |= reached[other]
            wider.append(seats)
        if wider == reached:
            return None
        reached = wider
        hops += 1
    return hops
