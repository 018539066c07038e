"""The peak memory of a ring's largest site, in models, as topology_cost.py measures it."""

from pathlib import Path

from tests.benchmarks.interfaces.rows import Row
from tests.benchmarks.topology_cost import Job, compare


def _peak(_folder: Path) -> tuple[float, float]:
    """Each site checks that its model has moved by the mean of all steps."""
    job = Job("ring", sites=4, weights=10_000_000, layers=0, dtype="float32", rounds=3)
    return compare([job], repeats=1)["ring"].peak, 1


ROWS = [Row("ring-peak", _peak, "one model", 7, unit="models")]
