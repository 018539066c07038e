"""A trial and a limit that make tests of planted bugs cheap."""

from functools import cached_property

import pytest

from p2pfl.course.simulation.fault_trial import Trial
from p2pfl.sim.faults.history import History

__all__ = ["LeanTrial", "give_up_soon"]


class LeanTrial(Trial):
    """Makes its run without faults only for I10, which compares with it. Without I10 it has no `ground`."""

    @cached_property
    def _plain(self) -> History | None:
        return super()._plain if "I10" in self.invariants else None


def give_up_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """End runs 20 virtual seconds after their last fault. This is for bugs that show early and then stall a course."""
    monkeypatch.setattr("p2pfl.course.simulation.fault_trial._PATIENCE_SECONDS", 20.0)
