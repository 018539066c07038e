from dataclasses import replace

import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.events import AggregationFailed, RoundEnded
from p2pfl.node.peer import Peer
from p2pfl.rounds.secure.shares_client import ThresholdTrainer
from p2pfl.rounds.secure.shares_server import AddShares, Split, SplitShares, agreed, packed
from p2pfl.rounds.secure_settings import SecAggSpec
from p2pfl.rounds.server.attempts import RoundRetried
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sums.masked.leader import WrongShares
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.protocols.additive import RING, sealed_bytes
from p2pfl.sums.protocols.threshold_shares import Sharer
from p2pfl.topology.families import build
from tests.rounds.kit import Played, Roles

pytestmark = pytest.mark.slow
LOST = 3  # a seat


def fedavg(n: int = 7, **settings: object) -> Played:
    spec = SecAggSpec(bits=20, most_examples=100)
    chosen = FedAvgSettings(**{"rounds": 2, "privacy": "additive", "secagg": spec} | settings)
    return Played(FEDAVG, chosen, build("star", n))


class Failing(ThresholdTrainer):
    """Fails in one stage of the first round."""

    at = ""

    @Split.handler
    async def split(self, ask: Split, peer: Peer) -> SplitShares:
        self._fail("split")
        return await super().split(ask, peer)

    @AddShares.handler
    async def add(self, ask: AddShares, peer: Peer) -> Masked:
        self._fail("add")
        return await super().add(ask, peer)

    def _fail(self, stage: str) -> None:
        if stage == self.at and self._pledge is not None and self._pledge.round == 0:
            raise CourseError("it is gone")


def failing(stage: str, *seats: int):
    def recast(seat: int, roles: Roles) -> Roles:
        if seat not in (seats or (LOST,)):
            return roles
        (role,) = roles
        other = Failing(role._learner, 0, None, role._secrecy, role._floors)
        other.client_type, other.at = role.client_type, stage
        return (other,)

    return recast


@pytest.mark.parametrize(
    "settings", [{}, {"weights": "equal", "fraction": 0.7}, {"privacy": "threshold"}, {"privacy": "threshold", "n": 17}]
)
def test_it_is_federated_averaging_but_for_rounding(settings: dict[str, object]) -> None:
    played = fedavg(**settings).play()
    reference = replace(fedavg(**settings | {"privacy": "plain"}), events=[]).play()
    assert torch.allclose(played.params[0], reference.params[0], rtol=0, atol=2e-4)
    assert not played.missing and not played.told(AggregationLeft) and not played.told(AggregationFailed)


@pytest.mark.parametrize("stage", ["split", "add"])
def test_the_round_is_tried_again_without_whoever_is_lost(stage: str) -> None:
    played = replace(fedavg(), recast=failing(stage)).play()
    assert [event.round for event in played.told(RoundRetried)] == [1]
    assert [ended.participants for ended in played.told(RoundEnded)] == [5, 6]
    assert [round for round, _ in played.missing] == [1]


@pytest.mark.parametrize(("stage", "participants"), [("split", 5), ("add", 6)])
def test_with_a_threshold_one_may_be_lost(stage: str, participants: int) -> None:
    """Before its shares are there, it is not in the sum; afterwards it is."""
    played = replace(fedavg(privacy="threshold"), recast=failing(stage)).play()
    assert not played.told(AggregationFailed)
    assert [ended.participants for ended in played.told(RoundEnded)] == [participants, 6]
    assert [round for round, _ in played.missing] == [1]


@pytest.mark.parametrize("stage", ["split", "add"])
def test_more_may_not(stage: str) -> None:
    """Of six it takes five."""
    played = replace(fedavg(privacy="threshold"), recast=failing(stage, 2, 5)).play()
    (failed,) = played.told(RoundRetried)
    assert failed.round == 1 and "4 sites have" in failed.reason and "5 are needed" in failed.reason
    assert [ended.participants for ended in played.told(RoundEnded)] == [4, 6]


def test_more_than_sixteen_are_refused() -> None:
    fedavg(17).learner(0)
    with pytest.raises(ConfigError, match="asks 17 sites; secure aggregation allows at most 16"):
        fedavg(18).play()


@pytest.mark.smoke
def test_shares_come_in_just_the_ways_that_are_agreed() -> None:
    assert packed([memoryview(bytes(sealed_bytes(5)))] * 4).schema in agreed(5, RING)
    assert packed([memoryview(bytes(sealed_bytes(6)))] * 4).schema not in agreed(5, RING)


def test_a_wrong_sum_of_shares_is_passed_over_with_a_warning(monkeypatch) -> None:
    reference = fedavg(8, privacy="threshold").play()
    total = Sharer.total
    monkeypatch.setattr(Sharer, "total", lambda client: total(client) + (client.me == client.roster.peers[2]))
    played = fedavg(8, privacy="threshold").play()
    assert torch.equal(played.params[0], reference.params[0])
    assert len(played.told(WrongShares)) == 2 and not played.missing
