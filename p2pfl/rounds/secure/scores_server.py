"""The server's side of a masked sum of metrics. scores.py says what such sums show."""

from dataclasses import dataclass

from p2pfl.errors import AggregationAborted, P2pflError
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Evaluate, Rating
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.messages import AddMetrics, EvaluateHidden
from p2pfl.rounds.secure.scores import mean_rating
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.sums.protocols.exact import SignedKey
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.wire.message import Message, Request

__all__ = ["MaskedScores", "MetricsMissing"]


@dataclass(frozen=True, slots=True)
class MetricsMissing(Trouble):
    """The metrics of the clients could not be added up."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"round {self.round} has no metrics of sites: {self.reason}"


class MaskedScores:
    """Gets the mean metrics of the clients that are there, and never those of a single one."""

    def __init__(self, clients: Clients) -> None:
        self._clients = clients

    async def rating(self, node: Node, cohort: Cohort, request: Evaluate) -> Rating | None:
        """The mean metrics of those in a cohort that evaluate the model. None if their sum fails."""
        founders = self._clients.founders
        while True:
            links = {} if founders is None else founders.linked()
            try:
                return await self._summed(node, cohort, request)
            except (P2pflError, ValueError) as error:
                if founders is None or not (await founders.wait() or founders.has_returned(links)):
                    node.emit(MetricsMissing(request.round + 1, str(error)))
                    return None
            cohort = Cohort(tuple(filter(None, map(node.at, self._clients.seats))), cohort.own)

    async def _summed(self, node: Node, cohort: Cohort, request: Evaluate) -> Rating:
        _require_enough(len(cohort))
        keys = await self._ask(node, cohort, EvaluateHidden(request.round, request.params, len(cohort)), request.round)
        if self._clients.founders is not None:
            keys = {peer_id: keys[peer_id] for peer_id in await self._clients.founders.choose(keys)}
        _require_enough(len(keys))
        members = Cohort(tuple(peer for peer in cohort.peers if peer.id in keys), node.id in keys)
        adverts = [SignedKey(peer_id, key.key, key.signature) for peer_id, key in sorted(keys.items())]
        summands = await self._ask(node, members, AddMetrics(adverts), request.round)
        if len(summands) < len(members):  # a second sum without the others would show them, if they are only late
            raise AggregationAborted(f"only {len(summands)} of the {len(members)} sites in their sum have answered")
        return mean_rating(summands.values(), self._clients.learner.metrics.names)

    async def _ask[ReplyT: Message](
        self, node: Node, cohort: Cohort, request: Request[ReplyT], round: int
    ) -> dict[str, ReplyT]:
        """The answers by peer id, including that of the server's own client."""
        answers = await self._clients.answers(node, cohort, request, round)
        if cohort.own and isinstance(member := self._clients.own, PledgedTrainer):
            own = Peer(node, node.id)
            answers[own] = await member.answer(request, own)
        return {peer.id: reply for peer, reply in answers.items()}


def _require_enough(clients: int) -> None:
    if clients < FEWEST_MASKED:
        raise AggregationAborted(f"their masked sum needs {FEWEST_MASKED} sites, and only {clients} can take part")
