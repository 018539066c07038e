"""Keeps a metric of the clients comparable from round to round when the clients behind it change."""

from p2pfl.rounds.algorithm import Remembering, RoleState

__all__ = ["MeritChain"]


class MeritChain(Remembering):
    """Takes the jump out of a series of merits when a client leaves or joins, as a chained index does.

    If the client with the easiest examples dies, no later model may reach the best value so far. The best model cannot
    be measured again among the others: under masks, the two sums would show the metrics of the dead one. So the first
    evaluation by other clients decides nothing. If the next one has the same clients, the change is taken to last, and
    the jump is taken out from then on. If the clients differ each time, they are a sample, and merits stay as they are.

    >>> chain = MeritChain()
    >>> [chain.linked(merit, clients) for merit, clients in [(7, 4), (8, 4), (3, 3), (4, 3)]]
    [7.0, 8.0, None, 9.0]
    """

    _remembered = ("_settled", "_basis", "_jump", "_merit", "_offset")

    def __init__(self) -> None:
        self._settled = 0  # the basis that the offset is for
        self._basis = 0  # of the last evaluation
        self._merit = 0.0  # of the last evaluation, as it was measured
        self._jump = 0.0  # from the evaluation before it
        self._offset = 0.0

    def linked(self, merit: float, basis: int) -> float | None:
        """A merit on the scale of the first one, or None if it decides nothing. `basis` stands for its clients."""
        self._settled = self._settled or basis
        has_just_changed = basis != self._basis == self._settled
        if basis == self._basis != self._settled:
            self._offset -= self._jump
            self._settled = basis
        self._jump = merit - self._merit
        self._merit = merit
        self._basis = basis
        return None if has_just_changed else merit + self._offset

    def state(self) -> RoleState:
        return super().state() if self._basis else {}

    def resume(self, state: RoleState) -> None:
        if state:
            super().resume(state)
