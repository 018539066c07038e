"""Stops a site whose moving average follows its own steps, so that each site would end with another model."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.script.stop_checks.interface import Stops

if TYPE_CHECKING:
    from p2pfl.script.stop_checks.watching.followers import LocalAverage

__all__ = ["LocalAverageCheck"]


class LocalAverageCheck:
    """Watches the moving averages in the `local` of one loop."""

    def __init__(self, stops: Stops, copies: Sequence[Any], shared: Callable[[], Mapping[str, Any]]) -> None:
        """`copies`: see `LocalObjects.possible_averages`. `shared` reads the shared tensors. It blocks."""
        self._stops = stops
        self._shared = shared
        self._averages: list[LocalAverage] = []
        if copies:
            from p2pfl.script.stop_checks.watching.followers import LocalAverage  # noqa: PLC0415 - needs torch

            self._averages = [LocalAverage(each) for each in copies]

    def begin_round(self) -> None:
        for average in self._averages:
            average.begin(self._shared().values())

    def check(self) -> None:
        """Call it before an update leaves. Raises PolicyError."""
        for average in self._averages:
            if average.has_only_followed(self._shared().values()):
                self._stops.stop(
                    "local_average",
                    f"the {average.name} in local follows this site's own steps, so each site would end with another "
                    "model, which shows its training",
                    "share it, as in group.rounds([model, average], ...) in a new run, or update it after the mean",
                )

    def close(self) -> None:
        for average in self._averages:
            average.close()
