"""The server's clients as its rounds use them, with their evaluation and the sending of the result.

`Clients` is built in layers, and each uses only those before it:

1. client_roster.py knows which clients are there, and waits for the others.
2. cohorts.py draws those that a round asks.
3. client_outcomes.py records their answers and failures.
4. client_stages.py sends the requests, and waits for the answers.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from itertools import islice

from p2pfl.errors import ComputeError
from p2pfl.learn.specs import CLIENT, UNSEEN
from p2pfl.learn.training.pulse import Pulse, TrainingBeat
from p2pfl.node.events import UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.seats import seat_of
from p2pfl.rounds.client_metrics import ClientScores, ClientsEvaluated
from p2pfl.rounds.messages import Evaluate, Finish, Score
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.client_stages import ClientStages
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.wire.tensor import Tensors

__all__ = ["AT_ONCE", "Clients"]

_LINGER_SECONDS = 5.0  # the shortest wait for a client that is cut off just as the result is sent
_SLOWEST = 1 << 20  # assumed lowest total rate, in bytes per second, at which clients receive the result
AT_ONCE = 1000  # clients that are asked at the same time when all clients are asked


class Clients(ClientStages):
    """The clients of one server, by seat. `ClientRoster` describes the arguments."""

    async def metrics(self, node: Node, round: int, served: Tensors) -> dict[str, float]:
        """The metrics that clients measure after a round (from 0). Clients that never train are reported separately.

        Emits the metrics of each client as an event, if the settings ask for that.
        """
        wanted = self.learner.metrics.clients
        request = Evaluate(round, served, each=bool(wanted))
        scores = await self.evaluate(node, request)
        found = scores.metrics(CLIENT)
        each = scores.by_client
        self.evaluated_examples = {CLIENT: scores.num_examples}
        if self.unseen:
            scores = await self.evaluate(node, request, unseen=True)
            found = found | scores.metrics(UNSEEN)
            each = each | scores.by_client
            self.evaluated_examples[UNSEEN] = scores.num_examples
        if "each" in wanted:
            node.emit(ClientsEvaluated(round + 1, each))
        return found

    async def evaluate(self, node: Node, request: Evaluate, *, unseen: bool = False) -> ClientScores:
        """Let clients evaluate on their own examples: those that train, or with `unseen` those that never do."""
        if self._roll is None and not await self.assemble(node, at_least=0):
            await self.absences.outlast(node)
        there = filter(self._free(node), (seat for seat in self.seats if (seat in self.unseen) is unseen))
        scores = ClientScores(self.learner.metrics, self.learner.tables)
        with_own = self.own is not None and (self.learner.seat in self.unseen) is unseen
        if self.masked_rating is not None:
            cohort = replace(await self._call(node, list(there)), own=with_own)
            if rating := await self.masked_rating(node, cohort, request):
                scores.take(self.learner.seat, Score(rating, {}))
            return scores
        if self.own is not None and with_own:
            await self._score_too(node, self.own, request, scores)
        pulse = Pulse()
        asked = 0
        while seats := list(islice(there, AT_ONCE)):
            if asked and pulse.is_due():
                pulse.report(TrainingBeat(request.round, "evaluation", asked, len(self.seats)))
            asked += len(seats)
            batch = await self._call(node, seats)
            await self._score(node, batch, request, scores)
            await self.release(node, batch)
        return scores

    async def _score_too(self, node: Node, own: Trainer, request: Evaluate, scores: ClientScores) -> None:
        """Evaluate on the server itself. If that fails, only its score is missing."""
        try:
            score = await own.outbox.score(request.round, request.params)
        except ComputeError as error:
            node.emit(UpdateMissing.because(request.round + 1, node.name, error))
        else:
            scores.take(self.learner.seat, score if self.rules.robust.plain else _once(score))

    async def _score(self, node: Node, clients: Cohort, request: Evaluate, scores: ClientScores) -> None:
        """Add the scores of these clients, except those that claim more examples than the course allows."""
        for peer, score in (await self.answers(node, clients, request, request.round)).items():
            claimed = max(score.rating.num_examples, score.rating.num_tested)
            if claimed > self.rules.most_examples:
                reason = f"its score claims {claimed} examples; course.most_examples is {self.rules.most_examples}"
                node.emit(UpdateMissing(request.round + 1, peer.name, reason, "unusable"))
            else:
                scores.take(seat_of(peer), score if self.rules.robust.plain else _once(score))

    async def finish(self, node: Node, request: Finish) -> None:
        """Send the result to all connected clients.

        Clients that are cut off at this moment get a short time to return for it, but not those that were given up.
        """
        self.overdue.close()
        self.count(node)
        linger = max(_LINGER_SECONDS, self.patience(node))
        seconds = linger + (request.params.nbytes or self.strategy.down.nbytes) * len(self.seats) / _SLOWEST
        since = asyncio.get_running_loop().time() - self.rules.rejoin_seconds
        lost = (peer for peer in self._known.values() if peer.lost_at is not None and peer.lost_at > since)
        peers = {*lost, *await node.meet(self.awake(node), at_least=0)}
        asking = await self._addressed(node, peers, request, linger)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), asking as replies:
                async for _ in replies:
                    pass


def _once(score: Score) -> Score:
    """The same score with a weight of at most 1, so that under a robust rule no client outweighs the others."""
    rating = replace(score.rating, num_examples=min(1, score.rating.num_examples))
    return Score(rating.with_tested(min(1, rating.num_tested)), score.clients)
