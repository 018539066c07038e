"""The result of `p2pfl.sweep`."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.app.simulation.notebook import plot_rounds, round_rows
from p2pfl.app.simulation.run import Outcome
from p2pfl.learn.columns.results import data_frame

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame

__all__ = ["Sweep"]


@dataclass(frozen=True, slots=True)
class Sweep:
    """The outcomes of several simulations, by the label of the algorithm and then by seed."""

    outcomes: Mapping[str, Mapping[int, Outcome]]

    def frame(self) -> DataFrame:
        """A pandas frame with a row for each algorithm, seed and round."""
        runs = ((label, seed, each.rounds) for label, seeds in self.outcomes.items() for seed, each in seeds.items())
        return data_frame(
            {"algorithm": name, "seed": seed} | row for name, seed, run in runs for row in round_rows(run)
        )

    def plot(self, metric: str = "", axes: Axes | None = None) -> Axes:
        """Draw each algorithm's mean by round, in a band from its lowest to its highest seed."""
        runs = {label: [each.rounds for each in seeds.values()] for label, seeds in self.outcomes.items()}
        return plot_rounds(runs, metric, axes)

    def __await__(self) -> Generator[None, None, Sweep]:
        """Return this result, as an `Outcome` does."""
        yield from ()
        return self
