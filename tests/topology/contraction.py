"""Measures the contraction of independent values in one round of a schedule, which papers report."""

import numpy as np

from p2pfl.topology.mixing import _expected_square
from p2pfl.topology.schedule import Schedule


def mean_contraction(schedule: Schedule, *, samples: int) -> float:
    return float(np.trace(_expected_square(schedule, samples))) / (schedule.n - 1)
