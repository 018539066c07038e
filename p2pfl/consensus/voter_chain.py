"""The certificates at which the voters of an open group have changed. With them, a member checks a round after a gap.

Each is signed by a quorum of the voters before it. So a member goes from the voters that it knows, or from the founder,
to those of any later round. For each set of voters, only the last certificate that has replaced it is kept. That still
leads from every earlier set to the present one, and a peer that comes and goes does not make the chain longer.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import msgspec

from p2pfl.consensus.quorums import Verify, is_certified, majority
from p2pfl.formats.votes import may_lack_chain
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.link.base import Transport, random_name

__all__ = ["VoterChain", "VoterChange", "chained_name"]

_NAME_BYTES = 9  # `may_lack_chain` knows a run with a whole chain by this length


def chained_name(transport: Transport | None = None) -> str:
    """A random name for a run, which says that its chain begins with the founder. No member can then deny that."""
    return random_name(transport, _NAME_BYTES)


@dataclass(frozen=True, slots=True)
class VoterChange:
    """A committed round, and the seats of those that have voted on it, by id. It names the next voters."""

    voters: dict[str, int]
    certificate: Certificate

    @property
    def round(self) -> int:
        """That of the certificate."""
        return self.certificate.round

    def is_signed(self, verify: Verify) -> bool:
        """Whether a quorum of its voters has signed it."""
        return is_certified(self.certificate, self.voters, majority(len(self.voters)), verify)


@dataclass(frozen=True, slots=True)
class VoterChain:
    """The changes, ordered by round. Those before the round `since` are unknown (see `saved`)."""

    changes: tuple[VoterChange, ...] = ()
    since: int = 0

    def merged(self, changes: Iterable[VoterChange]) -> VoterChain:
        """The chain with these rounds too, as far as they change the voters."""
        real = (each for each in (*changes, *self.changes) if each.voters != each.certificate.voters)
        last = {frozenset(each.voters.items()): each for each in sorted(real, key=lambda each: each.round)}
        return VoterChain(tuple(sorted(last.values(), key=lambda each: each.round)), self.since)

    def voters_of(self, round: int, known: Mapping[str, int], known_round: int) -> dict[str, int]:
        """The voters of a round, given those of an earlier one."""
        voters = dict(known)
        for change in self.changes:
            if known_round <= change.round < round and change.voters == voters:
                voters = change.certificate.voters
        return voters

    def extended(
        self, certificate: Certificate, shown: VoterChain, known: Mapping[str, int], known_round: int, verify: Verify
    ) -> VoterChain | None:
        """The chain up to a certificate; None unless its voters, by a member's chain `shown`, have signed it.

        `known`: the voters of `known_round`; empty if this member knows not even the founder, and has to take the one
        that the chain begins with. Changes that are not on this member's way are kept for members that need them.
        """
        earlier = (each for each in shown.changes if each.round < certificate.round)
        signed = (each for each in earlier if each.certificate.run == certificate.run and each.is_signed(verify))
        chain = VoterChain(self.changes, max(self.since, shown.since)).merged(signed)
        if not known:
            first = chain.changes[0].voters if chain.changes else certificate.voters
            known = {peer: seat for peer, seat in first.items() if seat == 0}
        last = VoterChange(chain.voters_of(certificate.round, known, known_round), certificate)
        if last.is_signed(verify):
            return chain.merged([last])
        is_unrecorded = known_round < shown.since and may_lack_chain(certificate.run)
        if is_unrecorded and is_certified(certificate, certificate.signatures, 1, verify):
            return VoterChain(chain.changes, certificate.round + 1)
        return None

    async def save(self, journal: Journal) -> None:
        """Raises JournalError."""
        await journal.keep(JournalEntry.VOTER_CHAIN, {"chain": msgspec.json.encode(self).decode()})

    @classmethod
    def saved(cls, journal: Journal | None, rounds: int) -> VoterChain:
        """The chain of a member with so many rounds. Without an intact file, it begins after them."""
        kept = None if journal is None else journal.kept(JournalEntry.VOTER_CHAIN)
        return cls(since=rounds) if kept is None else msgspec.json.decode(str(kept["chain"]), type=cls)
