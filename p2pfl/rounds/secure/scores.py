"""Adds up the metrics of clients under the masks of privacy/protocols/exact.py, so that only their means can be read.

Metrics change little from round to round, so totals over different clients would show the metrics of those in between.
A sum therefore has all clients or does not happen. For the same reason, a client that lacks a metric adds a huge random
number in its place, which hides the total of the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from fractions import Fraction

from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted
from p2pfl.privacy.minimums import SiteMinimums
from p2pfl.privacy.protocols.exact import PairMasks, SignedKey, Summand, SumWords
from p2pfl.rounds.messages import Rating
from p2pfl.rounds.sums.messages import MaskedSummand, bulk, bytes_of

__all__ = ["HiddenRating", "mean_rating"]

_LARGEST = 2.0**64  # of a total that is not hidden; random ones have 112 bits before the point
_RANDOM_BYTES = 22
_EXAMPLES = "examples"


class HiddenRating:
    """A client's metrics of one model, and a key for their sum."""

    def __init__(self, rating: Rating, names: Iterable[str], signer: Signer, scope: str, sites: int) -> None:
        """`scope`: all that the `sites` must agree on, such as the model. Their keys are signed for it."""
        self._masks, self._rows, self._sites = PairMasks(scope, signer), rating.num_examples, sites
        self.advert = self._masks.advert
        known = {name: total for name, value in rating.metrics.items() if abs(total := value * self._rows) < _LARGEST}
        totals = {
            name: [known.get(name, Fraction(int.from_bytes(signer.draw(_RANDOM_BYTES)), 1 << 64))] for name in names
        }
        self._words = SumWords.of(Summand({_EXAMPLES: [self._rows]}, totals), sites)

    def masked(self, adverts: Sequence[SignedKey], floors: SiteMinimums) -> MaskedSummand:
        """The totals under the masks of this list. Raises AggregationAborted unless it is complete and allowed."""
        if len(adverts) != self._sites:
            raise AggregationAborted(f"a sum of metrics needs all {self._sites} clients, not {len(adverts)}")
        floors.admit([advert.peer for advert in adverts], rows=self._rows)
        self._masks.join(adverts)
        return MaskedSummand(self._words.layout, bulk(self._masks.masked(self._words, 0, b"")))


def mean_rating(answers: Iterable[MaskedSummand], names: Iterable[str]) -> Rating:
    """The means of the metrics that all clients have. Raises ValueError or RemoteProtocolError for a malformed sum."""
    words = SumWords.of(Summand({_EXAMPLES: [0]}, {name: [0.0] for name in names}), 1)
    for answer in answers:
        words.add(bytes_of(answer.words))
    total = words.total()
    if (rows := int(total.counts[_EXAMPLES][0])) <= 0:
        raise ValueError("the clients have evaluated no examples")
    return Rating({name: float(each / rows) for name, (each,) in total.reals.items() if abs(each) < _LARGEST}, rows)
