"""Decides from pairs of measurements whether the working tree has lost against the release."""

import statistics
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

LIMIT = 1.05
"""A larger ratio to the release is a loss."""
_SUSPECT = 1.025

Costs = Mapping[str, float]
"""The costs of one run, by unit. Less is better."""
Pair = tuple[Costs | None, Costs]
"""The costs of the release, None if it lacks the scenario, and those of the working tree."""


@dataclass
class Series:
    """One cost of one scenario. The values at one index were measured together."""

    release: list[float] = field(default_factory=list)
    working: list[float] = field(default_factory=list)

    @property
    def ratios(self) -> list[float]:
        """The ratio within each pair, sorted. A host that is slow at times is slow for both."""
        return sorted(new / old for old, new in zip(self.release, self.working, strict=False))

    @property
    def ratio(self) -> float | None:
        """The median ratio; None if the release lacks the scenario."""
        return statistics.median(self.ratios) if self.release else None

    @property
    def verdict(self) -> str:
        """A median over the limit is LOST if three of four pairs confirm it, and else unclear."""
        if self.ratio is None:
            return "new"
        if self.ratio <= LIMIT:
            return ""
        return "LOST" if self.ratios[len(self.ratios) // 4] > _SUSPECT else "unclear"


def compare(measure: Callable[[int], Pair], pairs: int, max_pairs: int) -> dict[str, Series]:
    """Measure so many pairs, and up to `max_pairs` while a cost is near the limit or over it. Returns them by unit."""
    found: dict[str, Series] = {}
    for number in range(max(pairs, max_pairs)):
        if number >= pairs and all((series.ratio or 0) <= _SUSPECT for series in found.values()):
            break
        old, new = measure(number)
        for unit, cost in new.items():
            series = found.setdefault(unit, Series())
            series.working.append(cost)
            if old is not None:
                series.release.append(old[unit])
    return found


HEADER = f"{'scenario':20} {'cost':16} {'release':>9} {'now':>9}  ratio (least to most, pairs)"


def line(name: str, unit: str, series: Series) -> str:
    """A row of the table below HEADER, with medians."""
    old = f"{statistics.median(series.release):.3f}" if series.release else "-"
    ratios = series.ratios
    ratio = f"{series.ratio:.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f}, {len(ratios)}) " if ratios else ""
    return f"{name:20} {unit:16} {old:>9} {statistics.median(series.working):9.3f}  {ratio}{series.verdict}".rstrip()


def summary(found: Mapping[str, Mapping[str, Series]]) -> tuple[list[str], bool]:
    """The last lines of the report, and whether a scenario has lost."""
    named: dict[str, list[str]] = {"LOST": [], "unclear": []}
    for name, costs in found.items():
        for unit, series in costs.items():
            if series.verdict in named:
                named[series.verdict].append(f"{name} ({unit}: {series.ratio:.2f})")
    limit = f"more than {100 * (LIMIT - 1):.0f} %"
    lines = [f"Lost {limit}: {', '.join(named['LOST'])}" if named["LOST"] else f"No scenario clearly lost {limit}."]
    if named["unclear"]:
        lines.append(f"Too noisy to tell; repeat on an idle host: {', '.join(named['unclear'])}")
    return lines, bool(named["LOST"])
