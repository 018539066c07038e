"""Adds up the metrics of clients under the masks of sums/protocols/exact.py, so that only their means can be read.

A sum has the clients that are there, at least three. Two sums for one model would show exactly the metrics of those
that are in only one of them, so a client adds its metrics of a model to the sum of one list of members only. For the
same reason, a client that lacks a metric adds a huge random number in its place, which hides the total of the others.
A total has far more bits than a metric, so each client covers the last place of its own.

Sums for different models can still be compared. Those before and after a client leaves or returns show its number of
examples, and its metrics as closely as the two models are alike. So the rule in sums/absences holds for them too.
"""

import hashlib
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from fractions import Fraction

from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted
from p2pfl.node.peer import Peer
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Rating
from p2pfl.rounds.secure.messages import EvaluateHidden
from p2pfl.rounds.secure.session import SecAggContext
from p2pfl.rounds.server.client import Outbox
from p2pfl.rounds.server.strategy import PersonalModelTraining
from p2pfl.sums.exact.messages import MaskedSummand, SumKey, bulk, bytes_of
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import PairMasks, SignedKey, Summand, SumWords
from p2pfl.sums.sum_record import SumRecord

__all__ = ["HiddenRating", "HiddenScores", "mean_rating"]

_LARGEST = 2.0**64  # of a total that is not hidden; random ones have 112 bits before the point
_RANDOM_BYTES = 22
_NOISE_BYTES = 16  # of one number; they reach below the last bit of an exact sum
_FLOAT32_BITS = 24
_EXAMPLES = "examples"


def _covered(mean: float, weight: float, noise: bytes) -> Fraction:
    """The weight times a mean that may have been a float32, with secret `noise` in that last place.

    A product that is a whole number but for that place, as a count of right answers is, becomes that number.
    """
    total = Fraction(float(mean)) * Fraction(weight)
    width = Fraction(weight) * Fraction(2) ** (math.frexp(mean)[1] - _FLOAT32_BITS)
    if abs(total - round(total)) <= width / 2:
        return Fraction(round(total))
    return total + width * (Fraction(int.from_bytes(noise), 256 ** len(noise)) - Fraction(1, 2))


class HiddenRating:
    """A client's metrics of one model, and a key for their sum."""

    def __init__(self, rating: Rating, names: Sequence[str], signer: Signer, scope: str, sites: int) -> None:
        """`scope`: all that the members must agree on, such as the model. `sites`: the most members."""
        self._masks, self._rows, self._sites = PairMasks(scope, signer), rating.num_examples, sites
        self.advert = self._masks.advert
        known = {
            name: _covered(value, self._rows, signer.draw(_NOISE_BYTES))
            for name, value in rating.metrics.items()
            if abs(value * self._rows) < _LARGEST
        }
        if not self._rows:  # it has no test rows, and must not hide the totals of the others
            known = dict.fromkeys(names, Fraction(0))
        totals = {
            name: [known.get(name, Fraction(int.from_bytes(signer.draw(_RANDOM_BYTES)), 1 << 64))] for name in names
        }
        self._words = SumWords.of(Summand({_EXAMPLES: [self._rows]}, totals), sites)

    def masked(self, adverts: Sequence[SignedKey], floors: SiteMinimums) -> MaskedSummand:
        """The totals under the masks of this list. Raises AggregationAborted unless it is allowed."""
        if len(adverts) > self._sites:
            raise AggregationAborted(f"a sum of metrics has at most {self._sites} sites, not {len(adverts)}")
        floors.admit([advert.peer for advert in adverts], rows=self._rows)
        self._masks.join(adverts)
        return MaskedSummand(self._words.layout, bulk(self._masks.masked(self._words, 0, b"")))


class HiddenScores:
    """A client's side of the sums of metrics."""

    def __init__(self, learner: Learner, outbox: Outbox, minimums: SiteMinimums, record: SumRecord) -> None:
        self._learner = learner
        self._outbox = outbox
        self._site_minimums = minimums
        self._record = record
        self._rating: HiddenRating | None = None  # of the model that was evaluated last
        self._model = ""  # identifies that model in the record
        self.minimums = minimums  # for its sum

    async def measure(
        self, request: EvaluateHidden, context: SecAggContext, server: Peer, minimums: SiteMinimums
    ) -> SumKey:
        """Evaluate a model. `minimums`: those for this server's sums of updates. Raises AggregationAborted."""
        if not (seats := context.evaluators):
            raise AggregationAborted("the server asked for metrics, but course.evaluate does not include clients")
        fewest = min(minimums.min_cohort, len(seats) // 2)  # clients that never train are fewer than those that do
        minimums = replace(minimums, min_cohort=max(fewest, self._site_minimums.min_cohort))
        if 0 < request.asked < minimums.min_cohort:
            raise AggregationAborted(f"{request.asked} sites are asked, but this one asks for {minimums.min_cohort}")
        self._record.begin(minimums.sessions_per_hour)
        served = await self._learner.digest(await self._outbox.read(request.params))
        model = served + await self._personal_digest()
        score = await self._outbox.score(request.round, request.params)
        minimums.admit_rows(score.rating.num_examples)
        scope = f"metrics {context.run} {request.round} {served} {seats[0]}"
        self._rating = HiddenRating(
            score.rating, self._learner.metrics.names, signer_of(server.node), scope, len(seats)
        )
        self._model = f"metrics {model}"
        self.minimums = minimums
        return SumKey(self._rating.advert.key, self._rating.advert.signature)

    async def _personal_digest(self) -> str:
        """A hash of the client's own model, if it evaluates that. The common one may never change then."""
        local = self._outbox.local
        if isinstance(local, PersonalModelTraining) and local.own is not None:
            return await self._learner.digest(local.own)
        return ""

    def masked(self, adverts: Sequence[SignedKey]) -> MaskedSummand:
        """The totals of the last evaluation, for the sum of this list. Raises AggregationAborted."""
        if self._rating is None:
            raise AggregationAborted("this site has not evaluated the model")
        summand = self._rating.masked(adverts, self.minimums)
        members = hashlib.sha256(" ".join(advert.peer for advert in adverts).encode()).hexdigest()
        if self._record.use(self._model):
            self._record.use(f"{self._model} {members}")
        elif not self._record.is_used(f"{self._model} {members}"):
            raise AggregationAborted("this site has already added its metrics of this model to a sum of other sites")
        return summand


def mean_rating(answers: Iterable[MaskedSummand], names: Iterable[str]) -> Rating:
    """The means of the metrics that all clients have. Raises ValueError or RemoteProtocolError for a malformed sum."""
    words = SumWords.of(Summand({_EXAMPLES: [0]}, {name: [0.0] for name in names}), 1)
    for answer in answers:
        words.add(bytes_of(answer.words))
    total = words.total()
    if (rows := int(total.counts[_EXAMPLES][0])) <= 0:
        raise ValueError("the sites have evaluated no examples")
    return Rating({name: float(each / rows) for name, (each,) in total.reals.items() if abs(each) < _LARGEST}, rows)
