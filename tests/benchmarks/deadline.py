"""Runs phones.toml with an adaptive deadline that begins far too short and far too long, and with a fixed one.

A good deadline is the shortest fixed one with which every round reaches its quorum. Bisection finds it within 4 %.

The adaptive deadline begins a hundred times too short or too long. It saves the search for a deadline, but may repeat
the first round.
"""

import math
from dataclasses import replace
from typing import Any

from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.errors import CourseError


def phones(**settings: Any) -> Outcome:
    """The outcome of the example with these settings of [course]."""
    config = load_config("phones")
    return simulate(prepare(replace(config, course=replace(config.course, **settings))))


def good_deadline(short: float = 0.1, long: float = 1.0) -> float:
    """The shortest deadline that loses no update. It must lie between these two."""
    config = load_config("phones")
    quorum = config.course.enough(config.topology.n - 1)
    while long / short > 1.04:
        middle = math.sqrt(short * long)
        try:
            suffices = all(done.participants >= quorum for done in phones(deadline_seconds=middle).rounds)
        except CourseError:  # no round had an update
            suffices = False
        short, long = (short, middle) if suffices else (middle, long)
    return long


def main() -> None:
    good = good_deadline()
    for deadline, factor in (("fixed", 1.0), ("adaptive", 0.01), ("adaptive", 100.0)):
        outcome = phones(deadline=deadline, deadline_seconds=good * factor)
        last = outcome.rounds[-1].metrics
        end, seconds = last.get("deadline_seconds", good), outcome.virtual_seconds
        print(f"| {deadline} | {good * factor:.3g} | {end:.3g} | {seconds:.1f} | {last['accuracy']:.3f} |", flush=True)


if __name__ == "__main__":
    main()
