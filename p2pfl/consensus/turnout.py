"""The voters after one committed round, and those of them that are linked."""

from p2pfl.consensus.actions import Claim
from p2pfl.consensus.seating import Lineup
from p2pfl.formats.votes import seats_in
from p2pfl.journal.certificate import Certificate

__all__ = ["Turnout"]


class Turnout:
    """It never changes, and is worked out once. In a large group, every message would otherwise cost a look at all."""

    def __init__(self, committed: Certificate | None, first_voters: tuple[int, ...], linked: tuple[Claim, ...]) -> None:
        """`committed`: the last round of an open group; None: `first_voters` vote. `linked`: the other members."""
        self.committed = committed
        self.linked = linked
        self.lineup = Lineup({}, {})
        if committed is not None:
            self.lineup = Lineup(committed.voters, seats_in(committed))
        self.voters = tuple(sorted(self.lineup.voters.values())) or first_voters
        self.members = tuple(member for member in linked if not self.lineup.contradicts(member))
        self.linked_voters = tuple(filter(self.votes, linked))

    def votes(self, member: Claim) -> bool:
        """Whether a member votes on the next round."""
        named = self.lineup.voters
        return named.get(member.id) == member.seat if named else member.seat in self.voters
