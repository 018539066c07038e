from dataclasses import replace

import pytest
import torch

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.errors import ConfigError
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.algorithm import Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.compatibility import conflicts
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging, Seatwise, Strategy, Trained, Training, mean_of
from p2pfl.rounds.server.wrappers.partial import shared
from tests.rounds.by_hand import descend, is_close, mask_of, small


class Halfway(Seatwise):
    """Gives each seat the point between its own update and the mean."""

    def __init__(self):
        self.own = {}

    def absorb_each(self, params, updates, round):
        mean = mean_of(updates.values())
        self.own |= {seat: (update.vector + mean) / 2 for seat, update in updates.items()}
        return mean

    def serve_to(self, params, seat):
        return self.own.get(seat, params)

    def state(self):
        return {str(seat): vector for seat, vector in self.own.items()}

    def resume(self, state):
        self.own = {int(seat): as_tensor(vector) for seat, vector in state.items()}


def declared(strategy):
    return server_algorithm(
        "fedavg", FedAvgSettings, lambda learner, _: strategy(learner), traits=Traits(needs_each_update=True)
    )


def whole(central):
    return declared(lambda learner: Strategy(learner.parts, learner.parts, central, Training))


HALFWAY = whole(Halfway)


@pytest.mark.slow
def test_by_default_it_has_the_bits_of_federated_averaging():
    settings = FedAvgSettings(rounds=3, fraction=0.7)
    assert small(whole(Seatwise), settings).play().bytes == small(FEDAVG, settings).play().bytes


@pytest.mark.slow
@pytest.mark.parametrize("private", [(), ("3.weight", "3.bias")])
def test_each_seat_trains_evaluates_and_ends_with_its_own_answer(private):
    algorithm = declared(lambda learner: shared(learner.model, private, central=Halfway)) if private else HALFWAY
    played = small(algorithm, FedAvgSettings(rounds=3, evaluate="clients")).play()
    stays = mask_of(played.model, *["3"] * bool(private))
    own = dict.fromkeys(played.shards, played.model.initial)
    for _ in range(3):
        own = {seat: descend(played.model, own[seat], shard) for seat, shard in played.shards.items()}
        mean = torch.stack(list(own.values())).mean(0)
        own = {seat: stays * vector + (1 - stays) * (vector + mean) / 2 for seat, vector in own.items()}
    assert all(is_close(played.params[seat], own[seat]) for seat in own)
    assert len(played.metric("client_loss")) == 3 and not played.missing


def test_seats_may_exchange_vectors_of_different_lengths():
    class Counting(Halfway):
        def absorb_each(self, params, updates, round):
            self.own |= {seat: update.vector for seat, update in updates.items()}
            return params

        def serve_to(self, params, seat):
            return self.own.get(seat, torch.zeros(seat))

    class Adding(Training):
        async def train(self, learner, received, round):
            return Trained(received + learner.seat, 1, 0.0)

    def strategy(learner):
        def parts_of(seat):
            return Payload(learner.model, params=max(seat, 1))

        own = parts_of(learner.seat)
        return Strategy(own, own, Counting, Adding, served=own, parts_of=parts_of)

    played = small(declared(strategy), FedAvgSettings(rounds=2)).play()
    assert [each.tolist() for each in played.params[1:]] == [[2.0], [4.0, 4.0], [6.0, 6.0, 6.0]]


@pytest.mark.parametrize(
    ("field", "tables"),
    [
        ("course.privacy", {"course": FedAvgSettings(privacy="secagg")}),
        ("course.robust", {"course": FedAvgSettings(robust=RobustSpec(rule="median"))}),
        ("course.keep", {"course": FedAvgSettings(keep="best")}),
        ("course.server_trains", {"course": FedAvgSettings(server_trains=True)}),
        ("privacy.mode", {"privacy": PrivacySpec(mode="cdp", epsilon=8.0)}),
    ],
)
def test_options_that_need_one_sum_or_one_model_are_refused(field, tables):
    assert frozenset((field, "algorithm.needs_each_update")) in {each.fields for each in conflicts(HALFWAY, tables)}
    assert not any(each.is_about("algorithm.needs_each_update") for each in conflicts(FEDAVG, tables))


def test_the_trait_needs_a_half_that_answers_each_seat():
    played = small(whole(Averaging), FedAvgSettings(rounds=1))
    with pytest.raises(ConfigError, match="Seatwise"):
        replace(played).roles(0, played.compute)
