"""The changes of seats and voters that a leader writes into its certificates."""

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from p2pfl.consensus.actions import Claim, Ticket
from p2pfl.consensus.quorums import majority

__all__ = ["MOST_SEATS", "Lineup", "Seating", "changed_voters"]

MOST_SEATS = 256
"""A certificate names more seats only if their members are linked or vote."""
_FEWEST_VOTERS = 3  # two would need both to commit, as three do
_SEATS_OF_A_TERM = 100  # left out for each earlier leader, which may have given seats that no certificate names


class Lineup(NamedTuple):
    """The seats of the voters and of all members, by id."""

    voters: dict[str, int]
    seats: dict[str, int]

    def contradicts(self, claim: Claim) -> bool:
        """Whether the id has another seat, or the seat another id."""
        if claim.id in self.seats:
            return self.seats[claim.id] != claim.seat
        return claim.seat in self.seats.values()


class Seating:
    """The newcomers of one leader. A group uses `waiting` or `early`, never both."""

    def __init__(self, own: Claim, term: int, committed: Lineup, *, is_early: bool) -> None:
        """`is_early`: whether newcomers get their seats before a certificate names them."""
        self.waiting: dict[str, Ticket] = {}
        """The ids that get a seat once it is committed."""
        self.early: dict[str, int] = {}
        """The seats that this leader has given, and no committed certificate names yet."""
        self.leaving: Collection[str] = ()
        """The ids of the members that are about to leave. They get no vote."""
        self.fewest_voters: int | None = None
        """They give up the votes that they have while there are more voters than this; None: they keep them."""
        self._own = own
        self._term = term
        self._is_early = is_early
        self._highest = max(committed.seats.values(), default=own.seat) + _SEATS_OF_A_TERM * (term - 1)

    def first_free(self, committed: Lineup) -> int:
        """The lowest seat that may be given early. It lies above all that were ever given."""
        return max((self._highest, *committed.seats.values())) + 1

    def give(self, peer_id: str, seat: int) -> None:
        """Give a seat early."""
        self.early[peer_id] = seat
        self._highest = max(self._highest, seat)

    def note(self, committed: Lineup) -> None:
        """Forget the early seats that a certificate has settled."""
        self.early = {peer: seat for peer, seat in self.early.items() if seat not in committed.seats.values()}

    def next_lineup(self, committed: Lineup, linked: Collection[Claim], answered: Collection[Claim]) -> Lineup:
        """The next certificate's lineup. `linked`: the other members; `answered`: those whose consensus runs."""
        own = {self._own.id: self._own.seat}
        voters = committed.voters or own
        seats = dict(committed.seats or own)
        moves = self._unrecorded(seats, linked)
        for peer, seat in moves.items():
            if peer not in voters:
                seats[peer] = seat
        for peer in self.waiting:
            if peer not in voters:
                seats[peer] = max(seats.values()) + 1
        present = [claim for claim in linked if seats.get(claim.id) == claim.seat]
        if forgetful := [peer for peer in (*self.waiting, *moves) if peer in voters]:
            voters = {peer: seat for peer, seat in voters.items() if peer != forgetful[0]}
        else:
            ready = {claim.id: claim.seat for claim in present if claim in answered}
            voters = self._changed_voters(voters, ready | own)
        needed = {*voters, *self.waiting, *moves, *(claim.id for claim in present)}
        return Lineup(voters, _pruned(seats, needed))

    def _changed_voters(self, voters: dict[str, int], ready: Mapping[str, int]) -> dict[str, int]:
        """A member that leaves still votes, so it goes after the dead ones. This leader goes last."""
        eligible = {peer: seat for peer, seat in ready.items() if peer in voters or peer not in self.leaving}
        changed = changed_voters(voters, eligible, self._term)
        leavers = [peer for peer in voters if peer in self.leaving]
        if changed != voters or not leavers or self.fewest_voters is None or len(voters) <= self.fewest_voters:
            return changed
        dead = [peer for peer in voters if peer not in ready]
        first = min([*dead, *leavers], key=lambda peer: peer == self._own.id)
        return {peer: seat for peer, seat in voters.items() if peer != first}

    def _unrecorded(self, seats: Mapping[str, int], linked: Iterable[Claim]) -> dict[str, int]:
        """The seats that members have and `seats` lacks: they were given early, or pruned while they were away.

        An id that `seats` has moves to an early seat only once it links with that.
        """
        taken = set(seats.values())
        found = {peer: seat for peer, seat in self.early.items() if peer not in seats and seat not in taken}
        taken.update(found.values())
        highest = max(seats.values())
        for peer, seat in linked:
            was_given = self._is_early or (peer not in seats and seat < highest)
            if was_given and seat not in taken and peer not in found and peer not in self.waiting:
                found[peer] = seat
                taken.add(seat)
        return found


def _pruned(seats: Mapping[str, int], needed: Collection[str]) -> dict[str, int]:
    """Drop the oldest seats that are not needed. The highest one stays, so that no seat is given again."""
    spare = [peer for peer in sorted(seats, key=seats.__getitem__)[:-1] if peer not in needed]
    dropped = set(spare[: max(0, len(seats) - MOST_SEATS)])
    return {peer: seat for peer, seat in seats.items() if peer not in dropped}


def changed_voters(voters: Mapping[str, int], present: Mapping[str, int], term: int) -> dict[str, int]:
    """Vote out one voter that is absent, or else vote in one member; in the first term, all members. By id.

    >>> changed_voters({"a": 0, "b": 1, "c": 2}, {"b": 1, "c": 2, "d": 3, "e": 4}, term=2)
    {'a': 0, 'b': 1, 'c': 2, 'd': 3}
    >>> changed_voters(_, {"b": 1, "c": 2, "d": 3, "e": 4}, term=2)
    {'b': 1, 'c': 2, 'd': 3}
    """
    absent = [peer for peer in voters if peer not in present]
    if absent and len(voters) > _FEWEST_VOTERS:
        # Without a majority, as just after a restart, the change would be signed by voters that are absent now. If it
        # voted out one of these in place of a dead one, the living could be left without a majority.
        if len(voters) - len(absent) < majority(len(voters)):
            return dict(voters)
        return {peer: seat for peer, seat in voters.items() if peer != absent[0]}
    new = [(peer, seat) for peer, seat in present.items() if seat not in voters.values()]
    return {**voters, **dict(new if term == 1 else new[:1])}
