"""Keeps a sum of the clients' states right at the server, while clients die, return, join or answer too late.

In SCAFFOLD, FedDyn and EF21, each update changes a state of its client, and the server adds up these changes. Such a
sum goes wrong in two ways:

- An update does not count, although its client has made it. So each request names the client's last update that has
  counted, and the client takes back any later one.
- A client is gone, and its state pulls the model towards its data for ever. The server cannot subtract it, since it has
  only the sum. Nor may the others send their whole states: under masks, the old sum minus theirs would be the state of
  the one that is gone. So the sum and all states begin again as in the first round, from the current model.

A short absence is partial participation, as in the papers, and changes nothing.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from p2pfl.formats.rounds import contributor_record
from p2pfl.node.events import Event
from p2pfl.rounds.algorithm import Remembering, RoleState, below, prefixed
from p2pfl.rounds.server.strategy import Strategy

__all__ = ["ClientsForgotten", "Contributors", "SummedState", "restore_summed"]

_NO_ROUND = -1
_TURNS = 3  # that a client may miss before it is forgotten
_ROUND = "summand.round"
_BEFORE = "summand.before."


@dataclass(frozen=True, slots=True)
class ClientsForgotten(Event):
    """The state that sums over all clients begins again after this round, without these seats."""

    round: int
    seats: tuple[int, ...]

    def __str__(self) -> str:
        seats = f"seat{'s' * (len(self.seats) > 1)} {', '.join(map(str, self.seats))}"
        return f"after round {self.round}, the state that sums over all clients begins again without {seats}"


def _summed_part(strategy: Strategy, state: RoleState) -> RoleState:
    return {name: value for name, value in state.items() if not set(strategy.summed).isdisjoint(name.split("."))}


def restore_summed(strategy: Strategy, half: Remembering, earlier: RoleState) -> None:
    """Set the summed state of a half back to that in `earlier`. The rest of its state stays."""
    state = half.state()
    summed = _summed_part(strategy, state)
    rest = {name: value for name, value in state.items() if name not in summed}
    half.resume({**rest, **_summed_part(strategy, earlier)})


class SummedState:
    """Keeps the summed state of a client equal to what the server's sum has of it."""

    def __init__(self, strategy: Strategy, local: Remembering) -> None:
        self._strategy = strategy
        self._local = local
        self._round = _NO_ROUND  # of the last training
        self._before: RoleState = {}  # the summed state before it

    def begin(self, round: int, counted: int) -> None:
        """Prepare the training of a round. `counted`: the round of the last update that is in the sum."""
        if counted == _NO_ROUND:
            restore_summed(self._strategy, self._local, self._strategy.local().state())
        elif counted < self._round:
            restore_summed(self._strategy, self._local, self._before)
        self._round = round
        self._before = _summed_part(self._strategy, self._local.state())

    def state(self) -> RoleState:
        """The state of the client's half, and the way back."""
        way_back = {} if self._round == _NO_ROUND else {_ROUND: self._round, **prefixed(_BEFORE, self._before)}
        return {**self._local.state(), **way_back}

    def resume(self, state: RoleState) -> None:
        """Restore a state."""
        self._round = int(state.get(_ROUND, _NO_ROUND))
        self._before = below(_BEFORE, state)
        self._local.resume({name: value for name, value in state.items() if not name.startswith((_ROUND, _BEFORE))})


class Contributors:
    """Knows whose states are in the server's sum, and decides when it begins again.

    If a client returns that was forgotten, the others may stay away twice as long from then on. So the sum begins again
    less and less often where clients come and go all the time.
    """

    def __init__(self) -> None:
        self.first_round = 0
        """The round in which the sum has begun, or will begin."""
        self._counted: dict[int, int] = {}  # by seat, the round of the last update in the sum
        self._missed: dict[int, float] = {}  # by seat, the turns since then
        self._forgotten: set[int] = set()  # when the sum last began again
        self._most_missed = _TURNS
        self._size = 0  # the number of clients over which the sum is a mean

    def counted(self, seat: int) -> int:
        """The round of a client's last update in the sum, or -1."""
        return self._counted.get(seat, _NO_ROUND)

    def members(self, present: Collection[int], senders: Collection[int]) -> int:
        """The number of clients that the sum stands for: those in it, and those that are there to be drawn."""
        return len({*self._counted, *senders} | (set(present) - self._forgotten))

    def resize(self, size: int) -> float:
        """Let the sum be a mean over so many clients. Returns the factor by which it changes."""
        factor = (self._size or size) / size
        self._size = size
        return factor

    def note(self, round: int, senders: Collection[int], missed: Mapping[int, float]) -> tuple[int, ...]:
        """Record whose updates a round has added. `missed`: by seat, the turns that it has cost the others.

        Returns the seats that are forgotten now. If there are any, the sum begins again in the next round.
        """
        if not self._forgotten.isdisjoint(senders):
            self._most_missed *= 2
            self._forgotten.clear()
        for seat in senders:
            self._counted[seat] = round
            self._missed.pop(seat, None)
        for seat in missed.keys() & self._counted.keys():
            self._missed[seat] = self._missed.get(seat, 0.0) + missed[seat]
        gone = tuple(sorted(seat for seat, turns in self._missed.items() if turns >= self._most_missed))
        if gone:
            self.first_round = round + 1
            self._forgotten = set(gone)
            self._counted.clear()
            self._missed.clear()
            self._size = 0
        return gone

    def absent(self, present: Collection[int]) -> set[int]:
        """The clients in the sum that are not among these."""
        return self._counted.keys() - set(present)

    def state(self) -> RoleState:
        """The whole record."""
        return {
            "first_round": self.first_round,
            "counted": _written(self._counted),
            "missed": _written(self._missed),
            "forgotten": " ".join(map(str, sorted(self._forgotten))),
            "most_missed": self._most_missed,
            "size": self._size,
        }

    def resume(self, state: RoleState, seats: Collection[int], rounds: int) -> None:
        """Restore the record after so many rounds. `seats`: those of all clients that train."""
        state = contributor_record(state, self.state(), seats, rounds)
        self.first_round = int(state["first_round"])
        self._counted = {seat: int(round) for seat, round in _read(str(state["counted"])).items()}
        self._missed = _read(str(state["missed"]))
        self._forgotten = set(map(int, str(state["forgotten"]).split()))
        self._most_missed = int(state["most_missed"])
        self._size = int(state["size"])


def _written(by_seat: Mapping[int, float]) -> str:
    return " ".join(f"{seat}:{value}" for seat, value in sorted(by_seat.items()))


def _read(written: str) -> dict[int, float]:
    pairs = (each.split(":") for each in written.split())
    return {int(seat): float(value) for seat, value in pairs}
