import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.errors import RemoteError
from p2pfl.node.node import Node
from p2pfl.rounds.messages import Finish, Train
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.families import build
from tests.rounds.kit import Played


@pytest.mark.slow
def test_a_trainer_obeys_its_server_only():
    class Usurper(Trainer):
        """A client that gives orders to another one."""

        def __init__(self, *args):
            super().__init__(*args)
            self.refused = []

        async def run(self, node: Node) -> None:
            (peer,) = await node.meet([2])
            nothing = self._learner.tensors(torch.zeros_like(self.params))
            for order in (Train(0, nothing), Finish(1, nothing)):
                try:
                    await peer.ask(order)
                except RemoteError as error:
                    self.refused.append(str(error))
            await super().run(node)

    def recast(seat, roles):
        return (Usurper(roles[0]._learner, 0),) if seat == 1 else roles

    quiet, played = (
        Played(FEDAVG, FedAvgSettings(rounds=2), build("star", 4), recast=cast).play()
        for cast in (lambda seat, roles: roles, recast)
    )
    (usurper,) = played.world.seats[1].roles
    assert len(usurper.refused) == 2
    assert all("seat 1 may not send this; only seat 0 may" in error for error in usurper.refused)
    assert torch.equal(played.params[2], quiet.params[2])


def test_only_a_plain_client_of_averaging_only_trains():
    plain = Played(FEDAVG, FedAvgSettings(), build("star", 3))
    assert Trainer(plain.learner(1), 0).only_trains
    tuned = Played(FEDAVG, FedAvgSettings(finetune_epochs=1, evaluate="clients"), build("star", 3))
    (trainer,) = tuned.roles(1, tuned.compute)
    assert not trainer.only_trains


def test_it_ends_with_the_model_that_its_server_gives_it() -> None:
    played = Played(FEDAVG, FedAvgSettings(rounds=1), build("star", 3)).play()
    assert all(isinstance(role, Trainer) for seat in (1, 2) for role in played.world.seats[seat].roles)
    assert torch.equal(played.params[1], played.params[0]) and not torch.equal(played.params[1], played.model.initial)


def test_of_a_plain_rule_nothing_lasts_from_round_to_round() -> None:
    trainer = Trainer(Played(FEDAVG, FedAvgSettings(), build("star", 3)).learner(1), 0)
    assert trainer.state() == {}
    trainer.resume({})
