"""Estimates a cohort's share of all examples. The server only knows the numbers behind the updates that it received."""

from typing import NamedTuple

from p2pfl.rounds.algorithm import RoleState

__all__ = ["CohortShare", "Totals"]


class CohortShare(NamedTuple):
    """A cohort's share of all clients, weighted by examples."""

    part: float
    """The cohort's examples, divided by the estimated number of examples of all clients."""
    correction: float
    """The factor by which the shares of earlier cohorts change, because the estimate of the total is better now."""


class Totals:
    """Estimates the examples of all clients from the mean of the updates so far.

    A round with all clients gives the exact number.

    The examples of a single client are not needed, so that this works with secure aggregation, too.

    >>> totals = Totals()
    >>> totals.take(2, 30, clients=4)  # two of four clients have 30 examples, so that all may have 60
    CohortShare(part=0.5, correction=1.0)
    >>> totals.take(2, 90, clients=4)  # all may have 120: the first two are a quarter of that
    CohortShare(part=0.75, correction=0.5)
    """

    def __init__(self) -> None:
        self._updates = 0
        self._examples: float = 0
        self._exact = False  # whether the counts cover all clients, each once

    def take(self, updates: int, examples: float, *, clients: int) -> CohortShare:
        """Count a cohort that sent `updates` updates with `examples` examples together.

        `clients`: the number of all clients.
        """
        self._exact &= self._updates == clients  # the clients of an open course change
        updates_before, examples_before = self._updates, self._examples
        if updates == clients and examples and not self._exact:
            self._updates, self._examples, self._exact = updates, examples, True
        elif not self._exact:
            self._updates, self._examples = updates_before + updates, examples_before + examples
        if not self._examples:
            return CohortShare(0.0, 1.0)
        part = 1.0 if updates == clients else examples * self._updates / (self._examples * clients)
        correction = examples_before * self._updates / (updates_before * self._examples) if examples_before else 1.0
        return CohortShare(part, correction)

    def state(self) -> RoleState:
        """The counts so far."""
        return {"updates": self._updates, "examples": self._examples, "exact": int(self._exact)}

    def resume(self, state: RoleState) -> None:
        """Restore the counts."""
        self._updates = int(state.get("updates", 0))
        examples = state.get("examples", 0)
        self._examples = examples if isinstance(examples, float) else int(examples)  # a script's weights are floats
        self._exact = bool(state.get("exact", False))
