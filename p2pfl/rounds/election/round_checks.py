"""Checks the facts of a proposed round. The replica checks that its state follows from the step's mean."""

from collections.abc import Awaitable, Callable
from enum import Enum

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.objections import StateRefused
from p2pfl.consensus.replica import ProposedState, RoundStep
from p2pfl.formats.votes import has_only_model, may_lack_witnesses
from p2pfl.journal.certificate import Certificate
from p2pfl.node.peer import Peer
from p2pfl.sums.sliced.checksums import addends_hash
from p2pfl.sums.sliced.recipe import Addend

__all__ = ["MeanSource", "RoundChecks"]


class MeanSource(Enum):
    """The way in which the peers of a course get a round's mean."""

    LEADER = "leader"
    """Only the leader can make it."""
    UPDATES = "updates"
    """From the compressed updates, or from the leader if a sender is lost."""
    SLICES = "slices"
    MASKED_SUM = "masked sum"


class RoundChecks:
    """The checks of one peer."""

    def __init__(
        self,
        source: MeanSource,
        consensus: ConsensusDriver,
        wrong_without_mean: Callable[[ProposedState], Awaitable[list[str]]],
    ) -> None:
        """`wrong_without_mean`: the parts of a state that have changed, although its round had no mean."""
        self._source = source
        self._consensus = consensus
        self._wrong_without_mean = wrong_without_mean
        self._begun: tuple[int, int, object] | None = None  # a round, with the term and the link of its leader

    def note_begun(self, round: int, term: int, leader: Peer) -> None:
        """Record that a leader makes this round itself. So it cannot pass it off as one whose step it has lost."""
        self._begun = round, term, leader.active

    async def wrong_in(self, proposed: ProposedState, certificate: Certificate | None) -> list[str]:
        """See replica.Keeper."""
        base = proposed.base
        values = proposed.snapshot.manifest.values
        if base is not None and has_only_model(base.manifest.values) and has_only_model(values):
            return []
        wrong = _wrong_in_state(proposed)
        if certificate is None or wrong:
            return wrong
        updates = 0 if base is None else base.manifest.values.get("updates", proposed.round)
        if values.get("updates") != int(updates) + len(certificate.contributions):
            return ["the sites"]
        wrong = await self._wrong_in_sum(proposed, certificate)
        if not wrong and proposed.peer is not None:
            self.note_begun(proposed.round + 1, certificate.term, proposed.peer)
        return wrong

    async def _wrong_in_sum(self, proposed: ProposedState, certificate: Certificate) -> list[str]:
        step = proposed.derivation.step
        contributions = certificate.contributions
        if step is None and not contributions:
            return [] if proposed.base is None else await self._wrong_without_mean(proposed)
        members = {each.peer for each in contributions}
        are_distinct = len(members) == len({each.seat for each in contributions}) == len(contributions)
        if not are_distinct or (step is not None and step.count != len(contributions)):
            return ["the sites"]
        is_begun_here = proposed.peer is not None and self._begun == (
            proposed.round, certificate.term, proposed.peer.active,
        )  # fmt: skip
        if self._source is MeanSource.MASKED_SUM:
            if not is_begun_here and may_lack_witnesses(self._consensus.committed):
                return []
            return proposed.wrong_in_masked_sum(certificate, members, self._is_member(proposed))
        if step is None:
            return ["the step"] if is_begun_here else []
        if not self._names_contributions(step, certificate):
            return ["the sites"]
        if is_begun_here and proposed.base is not None and not self._is_derived(proposed):
            raise StateRefused("its sum is not available")  # no warning: it is freed as soon as a quorum has signed
        return []

    def _is_derived(self, proposed: ProposedState) -> bool:
        derivation = proposed.derivation
        return derivation.is_from_sum if self._source is MeanSource.SLICES else derivation.is_replayed

    def _names_contributions(self, step: RoundStep, certificate: Certificate) -> bool:
        """Whether the recipe of a plain sum has exactly the updates that the certificate lists."""
        if self._source is MeanSource.LEADER:
            return True
        if step.recipe is None:
            return False
        contributions = certificate.contributions
        if self._source is MeanSource.UPDATES:
            return step.recipe.updates == tuple(
                Addend(each.seat, each.update_hash, each.weight) for each in contributions
            )
        listed = addends_hash([Addend(each.seat, each.update_hash, each.weight, each.peer) for each in contributions])
        return {each.addends for each in step.recipe.slices} == {listed}

    def _is_member(self, proposed: ProposedState) -> Callable[[str], bool]:
        """A witness may have died, and a restarted node does not know the records of the dead."""
        members = proposed.node.members
        committed = self._consensus.committed
        earlier = {*self._consensus.seats, *(each.peer for each in (committed.contributions if committed else ()))}
        return lambda peer: (
            peer in earlier or members.seat_of(peer) is not None or members.former_seat(peer) is not None
        )


def _wrong_in_state(proposed: ProposedState) -> list[str]:
    manifest = proposed.snapshot.manifest
    step = proposed.derivation.step
    wrong = []
    if manifest.values.get("round") != proposed.round + 1 or (step is not None and step.round != proposed.round):
        wrong.append("the round")
    if (base := proposed.base) is None:
        return wrong
    if step is not None and step.base != base.manifest.hash:
        wrong.append("the state before it")
    if manifest.tensors.get("best") not in (None, manifest.tensors["params"], base.manifest.tensors.get("best")):
        wrong.append("the best model")
    return wrong
