"""Masked sums of neighbourhoods in gossip: a node learns the weighted sum of its neighbours' vectors, and no more.

Every pair of a node's neighbours agrees on a mask. One of them adds it and the other subtracts it, so the masks cancel
out only in the complete sum. The weights are public, and are applied before. Neighbours need not be linked: the node
forwards their signed keys. This is the pairwise half of K. Bonawitz et al.: "Practical Secure Aggregation for
Privacy-Preserving Machine Learning", CCS 2017, https://arxiv.org/abs/1611.04482, in each neighbourhood, as in S.
Biswas, A.-M. Kermarrec, R. Pires, R. Sharma, M. Vujasinovic: "Secure Aggregation Meets Sparsification in Decentralized
Learning", 2024, https://arxiv.org/abs/2405.07708, without sparsification.

Masks are never revealed. So if a neighbour on the list drops out, the sum is lost: the node keeps its own model in this
round, and its row of the mixing matrix still sums to one. The same vectors must not be summed a second time.
exposure.py checks, before a course begins, what several sums reveal together. A list without one of the neighbours
would lead to other sums than those that were checked, so it is rejected wherever sums are combined, unless
`LeftOutSeats` allows it.

For the same reason, a neighbour that has not trained stays on the list. The receiver may know its model, so it signs
that it is *idle*, and does not count among the sites that hide the others.
"""

import hashlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec

from p2pfl.crypto.masks import Binding
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted
from p2pfl.sums.encoding import SumEncoding
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_masks import SeededMask
from p2pfl.sums.protocols.unanimous import Party
from p2pfl.sums.secagg import AdvertisedKeys, AggregationSession, SessionRoster, SessionStage, SessionTerms
from p2pfl.sums.thresholds import Resilience

__all__ = ["LeftOutSeats", "Neighbour", "admit_neighbours", "neighbourhood_session"]


def neighbourhood_session(
    run: str, round: int, receiver: str, nonce: str, weights: Mapping[int, float], terms: tuple[SumEncoding, str]
) -> AggregationSession:
    """The session in which a node receives the sum of its neighbours. All its parameters are part of every mask.

    `weights`: of each neighbour, by seat, from the graph of this round. `terms`: the encoding of entries, and the
    schema of the tensors. Each neighbour builds the session from its own knowledge, except for the nonce, which the
    receiver chooses.
    """
    purpose = msgspec.json.encode(["neighbourhood", receiver, sorted(weights.items())])
    encoding, schema = terms
    nobody = Resilience(0.0, 0.0, active=False)  # no neighbour may drop out, and nobody has shares of another's keys
    agreed = SessionTerms(encoding, nobody, len(weights), 0, schema)
    return AggregationSession(run, round, nonce, hashlib.sha256(purpose).hexdigest(), agreed)


def admit_neighbours(floors: SiteMinimums, roster: SessionRoster) -> None:
    """Raise AggregationAborted if too few on a list have trained. `floors.server` is the receiver.

    The receiver mixes the sum with its own model, so it counts like a peer that reads a sum of which it is a member.
    """
    trained = [advert.peer for advert in roster.adverts if not advert.is_idle]
    floors.admit_contributors([*trained, floors.server])


@dataclass(frozen=True, slots=True)
class LeftOutSeats:
    """The seats that are left out of the sums to which one node adds, on a graph in which all are neighbours.

    Sums with and without a node differ by its model. So the list changes only after a whole window without any sum,
    and no window has both kinds. Each node enforces this for itself: it is in every sum of the others.
    """

    absent: tuple[int, ...] = ()
    first: int = 0
    """The first round that may have sums with this list."""
    last: int = -1
    """The last round in which this node has added to a sum."""

    def adding(self, absent: tuple[int, ...], round: int, window: int) -> LeftOutSeats:
        """The record after a sum of this round without the seats in `absent`. Raises AggregationAborted."""
        first = self.first if absent == self.absent else self.last + window + 1
        if round < first:
            change = "lacks some neighbours of the receiver" if absent else "has neighbours that have returned"
            raise AggregationAborted(f"the list {change}; to reveal no model, sums pause until round {first + 1}")
        return replace(self, absent=absent, first=first, last=max(self.last, round))


class Neighbour(Party):
    """The side of one neighbour in one session of one receiver. The receiver's side is `Collector`."""

    def __init__(
        self,
        session: AggregationSession,
        signer: Signer,
        floors: SiteMinimums,
        members: Collection[str],
        *,
        whole: bool = True,
        scale: float = 1.0,
    ) -> None:
        """`members`: the peer ids of the receiver's neighbours in the graph; `whole`: whether all must take part.

        `scale`: see ListedClient. It is 0 for an idle neighbour.
        """
        super().__init__(session, signer, floors, scale)
        self._members = frozenset(members)
        self._whole = whole

    def join(self, adverts: Sequence[AdvertisedKeys], threshold: int = 0) -> None:
        """Check that the list contains the receiver's neighbours. Raises AggregationAborted."""
        listed = {advert.peer for advert in adverts}
        if not listed <= self._members:
            raise AggregationAborted("the list has nodes that are not neighbours of the receiver")
        if self._whole and listed != self._members:
            raise AggregationAborted("the list lacks some neighbours of the receiver")
        super().join(adverts, threshold)
        admit_neighbours(self._floors, self.roster)

    def masks(self) -> tuple[tuple[SeededMask, ...], Binding]:
        """The masks for our vector, which is encoded with its weight: see `masking`. Deletes the key afterwards."""
        self._advance(SessionStage.SHARED, SessionStage.MASKED)
        masks = tuple(SeededMask(self._agreed(other), self.me < other) for other in self.others)
        self._key[:] = bytes(len(self._key))
        return masks, self.roster.binding
