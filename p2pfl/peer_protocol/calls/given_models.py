"""Remembers the weights that a program was given, so that it adds only with members that have got the same.

The masks depend on the committed state. But a leader can have two states certified, give one member the true weights
and the others dead ones, and then lead all back to one state. Their mean would be that member's update.
"""

from typing import NamedTuple

from p2pfl.peer_protocol.calls.identity import CallId
from p2pfl.peer_protocol.calls.results import KEPT_STARTS, GroupState, StepResult

__all__ = ["GivenModels"]


class _Given(NamedTuple):
    """A start, or a mean that descends from one, without its arrays."""

    call: CallId
    version: int
    digest: str
    first: str
    """The hash of the first weights of a loop; empty for other results."""

    @classmethod
    def of(cls, result: StepResult) -> _Given:
        return cls(result.call, result.version, result.digest, "" if result.loop is None else result.loop.first)

    @property
    def age(self) -> int:
        """A loop goes by its rounds, since the same round can have any version."""
        return self.call.position.round if self.first else self.version

    def contradicts(self, later: _Given) -> bool:
        return self.first != later.first or (later.age <= self.age and later.digest != self.digest)


class GivenModels:
    """The models of one process. There is no I/O here."""

    def __init__(self) -> None:
        self._given: dict[str, _Given] = {}  # by key
        self._has_got_two = False

    def note(self, result: StepResult, *, is_start: bool = False) -> None:
        """Record that the program has got a result. `is_start`: whether it has asked for first weights."""
        before = self._given.get(result.call.key)
        if result.start is None and before is None:
            return
        given = _Given.of(result)
        if before is not None and before.age <= given.age:
            self._has_got_two |= before.contradicts(given)
        if is_start:  # a further experiment; models that are trained together begin before their first mean
            unused = [(key, each) for key, each in self._given.items() if each.call.is_start]
            self._given = dict(unused[1 - KEPT_STARTS :])  # the state keeps no more
        self._given[result.call.key] = given

    def note_forgery(self) -> None:
        """Record that a result does not follow from the one that the program has loaded."""
        self._has_got_two = True

    def contradict(self, state: GroupState) -> bool:
        """Whether no honest leader can have made both this state and the results that the program has got."""
        for key, given in self._given.items():
            result = state.results.get(key)
            if result is not None and result.digest != given.digest and given.contradicts(_Given.of(result)):
                return True
        return self._has_got_two

    def are_behind(self, state: GroupState, stage: int) -> bool:
        """Whether the state has replaced a model of this stage of the program by one that the program has not got."""
        return any(
            key not in state.results or state.results[key].digest != given.digest
            for key, given in self._given.items()
            if given.call.position.stage == stage
        )
