from dataclasses import replace

import pytest

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.node.events import AggregationFailed, RoundEnded
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.assembly.summing import SECURE_SUMS
from p2pfl.rounds.privacy_names import CONSISTENT, PRIVACY
from p2pfl.rounds.secure.masked_server import MaskedAggregation, ModelShifted
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.collector import Collected
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.families import build
from tests.rounds.kit import Played, Roles

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_every_mode_has_its_roles() -> None:
    assert {"plain", *SECURE_SUMS} == set(PRIVACY)


@pytest.mark.parametrize(
    "course", ["scaffold", "fednova", "qfedavg", "feddyn", "fedopt", "fedprox", "fedswa", "fedavgm"]
)
def test_any_mean_can_be_masked(course: str) -> None:
    learner = Played(FEDAVG, FedAvgSettings(), build("star", 3)).learner(0)
    learner = replace(learner, train=replace(learner.train, lr=0.1))
    at = SeatContext(0, build("star", 6), learner, ALGORITHMS[course].settings(privacy=CONSISTENT))
    assert isinstance(ALGORITHMS[course].play(at)[0]._aggregation, MaskedAggregation)


class Repeating(Server):
    """Sends the model of the first round again in the second, as if the first had brought nothing."""

    async def _collect(self, node: Node, round: int) -> Collected:
        if round == 1:
            self.params = self._learner.model.initial
        return await super()._collect(node, round)


def repeated(privacy: str, rounds: int, clients: int = 6, **settings: object) -> Played:
    def recast(seat: int, roles: Roles) -> Roles:
        if seat == 0:
            (role,) = roles
            kind = type(role)
            role.__class__ = type("Repeats", (Repeating, kind), {})
        return roles

    spec = SecAggSpec(bits=20, most_examples=100)
    chosen = FedAvgSettings(rounds=rounds, privacy=privacy, secagg=spec, **settings)
    return Played(FEDAVG, chosen, build("star", clients + 1), recast=recast).play()


@pytest.mark.parametrize("groups", [0, 3])
@pytest.mark.parametrize("privacy", PRIVACY[1:])
def test_a_server_that_sends_a_model_twice_gets_one_sum_from_it(privacy: str, groups: int) -> None:
    """The difference between two sums from one model would nearly tell who was absent from one of them."""
    robust = {"robust": RobustSpec(rule="median", groups=groups)} if groups else {}
    clients = 9 if groups else 6
    played = repeated(privacy, 2, clients, **robust)
    assert [event.participants for event in played.told(RoundEnded)] == [clients, clients]
    assert [event.round for event in played.told(ModelShifted)] == [2]  # all clients have refused the first model
    assert not played.told(AggregationFailed) and not played.missing


@pytest.mark.parametrize("privacy", PRIVACY[1:])
def test_a_server_that_has_lost_a_sum_goes_on_from_a_model_beside_its_own(privacy: str) -> None:
    """So it is after a crash between the end of a session and the end of its round."""
    played = repeated(privacy, 4)
    assert [event.participants for event in played.told(RoundEnded)] == [6, 6, 6, 6]
    assert [event.round for event in played.told(ModelShifted)] == [2]
    assert played.metric("accuracy")[-1] > played.metric("accuracy")[0]


def test_a_sum_from_a_shifted_model_is_added_to_the_true_one() -> None:
    """Who goes on after a lost sum ends, but for that round, where it would have ended anyway."""

    def recast(seat: int, roles: Roles) -> Roles:
        if seat == 0:
            roles[0]._aggregation._spent_models = 1
        return roles

    settings = FedAvgSettings(rounds=1, privacy=CONSISTENT, secagg=SecAggSpec(bits=24, most_examples=100))
    played = Played(FEDAVG, settings, build("star", 7)).play()
    shifted = replace(played, recast=recast, events=[]).play()
    assert shifted.told(ModelShifted) and not played.told(ModelShifted)
    moved = float((played.params[0] - played.model.initial).norm())
    assert 0 < float((played.params[0] - shifted.params[0]).norm()) < 0.05 * moved
