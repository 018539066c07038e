from dataclasses import replace

import pytest

from p2pfl.errors import AggregationAborted, RemoteError
from p2pfl.node.events import AggregationFailed
from p2pfl.node.node import Node
from p2pfl.rounds.messages import Train
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.shares_server import Split
from p2pfl.rounds.server.server import Server
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.pledges import Pledges
from tests.rounds.kit import Roles
from tests.rounds.secure.test_shares_server import fedavg

pytestmark = pytest.mark.slow


class Curious(Server):
    """Asks its clients in the clear, or for a session that there is not, before the course begins."""

    refused = 0

    async def run(self, node: Node) -> None:
        await self._clients.assemble(node, len(self._clients.seats))
        for ask in (Train(0, self._strategy.down.tensors(self.params)), Split("another", [])):
            for peer in node.peers:
                with pytest.raises(RemoteError, match=r"course.privacy forbids|not take part in this session"):
                    await peer.ask(ask)
                self.refused += 1
        await super().run(node)


@pytest.mark.smoke
def test_who_asks_in_the_clear_or_out_of_turn_gets_nothing() -> None:
    def recast(seat: int, roles: Roles) -> Roles:
        if seat:
            assert isinstance(roles[0], PledgedTrainer)
            return roles
        roles[0].__class__ = Curious
        return roles

    played = replace(fedavg(4), recast=recast).play()
    assert played.world.seats[0].roles[0].refused == 6
    assert [str(event) for event in played.told(AggregationLeft)] == [
        "WARNING: this node has left the secure aggregation of round 1: the server asked for this site's update in "
        "the clear"
    ] * 3


class Forgetful(Pledges):
    """Cannot write down what it gives in the first round."""

    async def _save(self, *, durable: bool = True) -> None:
        if len(self.given) == 1:
            raise AggregationAborted("the client sends nothing: the disk is full")
        await super()._save(durable=durable)


def test_what_is_given_is_written_down_before_shares_leave() -> None:
    played = fedavg(4).play()
    clients = [played.world.seats[seat].roles[0] for seat in (1, 2, 3)]
    assert [len(client._pledges.given) for client in clients] == [2, 2, 2]  # an update for each round

    def recast(seat: int, roles: Roles) -> Roles:
        if seat == 1:
            roles[0]._pledges.__class__ = Forgetful
        return roles

    played = replace(fedavg(4), recast=recast).play()
    assert [event.round for event in played.told(AggregationFailed)] == [1]
    assert [str(event) for event in played.told(AggregationLeft)] == [
        "WARNING: this node has left the secure aggregation of round 1: the client sends nothing: the disk is full"
    ]
