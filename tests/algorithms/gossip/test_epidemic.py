import math
from random import Random

import numpy as np
import pytest
import torch

from p2pfl.algorithms.gossip.epidemic import _ROUNDS_AHEAD, EPIDEMIC, EpidemicNode, EpidemicSettings
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError, RemoteProtocolError
from p2pfl.learn.specs import TrainSpec
from p2pfl.node.events import CourseEnded, RoundEnded, UpdateMissing
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.sim.devices import DeviceSpec
from p2pfl.topology.families import build
from p2pfl.topology.graph import Topology
from tests.rounds.kit import At, Played, first_models, last_models, local_training
from tests.topology.contraction import mean_contraction

pytestmark = pytest.mark.slow
STILL = TrainSpec(lr=0.0)


def epidemic(topology, recast=lambda seat, roles: roles, **more):
    own = {name: more.pop(name) for name in list(more) if name in Played.__dataclass_fields__}
    return Played(EPIDEMIC, EpidemicSettings(**{"rounds": 3, "evaluators": 0} | more), topology, recast=recast, **own)


class Noted(EpidemicNode):
    """Notes whom it picks."""

    def _picked(self, node, seats, many, draw):
        found = super()._picked(node, seats, many, draw)
        self.picks = [*getattr(self, "picks", []), [peer.seat for peer in found]]
        return found


def noting(seat, roles):
    (role,) = roles
    return (Noted(role._learner, role._settings, role._neighbors),)


def rounds_of_picks(played):
    by_seat = [played.world.seats[seat].roles[0].picks for seat in range(played.topology.n)]
    return list(zip(*by_seat, strict=True))


def gossip_algorithm(rows):
    """W of a round: the plain mean of oneself and of all who have picked one."""
    n = len(rows)
    w = np.eye(n)
    for sender, receivers in enumerate(rows):
        w[receivers, sender] = 1
    return (w / w.sum(1, keepdims=True)).astype(np.float32)


@pytest.mark.parametrize("topology", [build("full", 6), build("ring", 6)], ids=repr)
def test_each_round_is_a_mean_of_what_came(topology):
    played = epidemic(topology, noting, fanout=2).play()
    x = first_models(played)
    for number, rows in enumerate(rounds_of_picks(played)):
        x = gossip_algorithm(rows) @ local_training(played, x, number)
    np.testing.assert_allclose(last_models(played), x, atol=2e-5)


def test_everybody_picks_as_many_as_it_is_to_anew_in_every_round_and_never_itself():
    played = epidemic(build("full", 12), noting, fanout=3, rounds=4, train=STILL).play()
    rounds = rounds_of_picks(played)
    for rows in rounds:
        assert all(len(set(row)) == 3 and seat not in row for seat, row in enumerate(rows))
    assert len({tuple(map(tuple, rows)) for rows in rounds}) == 4
    heard = [event.participants - 1 for event in played.told(RoundEnded)]
    assert np.mean(heard) == 3 and len(set(heard)) > 1, "as many as are sent, unevenly"


def spread(x):
    return float(((x - x.mean(0)) ** 2).sum())


def in_theory(n, chance):
    """By what a round multiplies the squared distances to the mean, in expectation: `chance(k)` is that k models come.

    Of n rows of W, each has the squared norm 1 / (1 + k); what all share, the mean, does not count.
    """
    return (n * sum(chance(k) / (1 + k) for k in range(n)) - 1) / (n - 1)


def binomial(n, s):
    p = s / (n - 1)
    return lambda k: math.comb(n - 1, k) * p**k * (1 - p) ** (n - 1 - k)


FIGURES = [(2, 0.325, 0.423), (4, 0.196, 0.239), (7, 0.115, 0.131)]  # measured elsewhere, with 96 nodes


@pytest.mark.parametrize(("s", "oracle", "local"), FIGURES)
def test_one_round_brings_nodes_nearer_by_as_much_as_theory_says(s, oracle, local):
    assert in_theory(96, lambda k: float(k == s)) == pytest.approx(oracle, rel=0.03)
    assert in_theory(96, binomial(96, s)) == pytest.approx(local, rel=0.03)
    assert mean_contraction(build("epidemic-oracle", 96, degree=s), samples=5) == pytest.approx(oracle, rel=0.03)


@pytest.mark.parametrize(("s", "share"), [(1, 0.366), (3, 0.047), (7, 0.0007)])
def test_as_many_are_left_out_of_a_round_as_the_paper_says(s, share):
    assert binomial(96, s)(0) == pytest.approx(share, rel=0.05)
    rng = Random(s)
    rows = [{seat for at in range(96) for seat in rng.sample([*range(at), *range(at + 1, 96)], s)} for _ in range(200)]
    assert np.mean([96 - len(row) for row in rows]) / 96 == pytest.approx(share, rel=0.2, abs=5e-4)


def test_so_it_does_when_it_is_played():
    n, s = 40, 4
    bits = PartitionSpec("bootstrap", examples_per_client=2)
    played = epidemic(build("full", n), rounds=1, fanout=s, train=STILL, split=bits)
    x = torch.randn(n, played.model.layout.numel, generator=torch.Generator().manual_seed(1))

    def recast(seat, roles):
        roles[0].params = x[seat].clone()
        return roles

    played.recast = recast
    played.play()
    found = spread(last_models(played)) / spread(x.numpy())
    assert found == pytest.approx(in_theory(n, binomial(n, s)), rel=0.1)


@pytest.mark.smoke
def test_a_round_ends_when_enough_have_come():
    full = build("full", 4)
    patient = epidemic(full, fanout=3, wait_seconds=200.0, train=STILL).play()
    soon = epidemic(full, fanout=3, wait_seconds=200.0, enough=3, train=STILL).play()
    ends = [
        max(seconds for seconds, _, event in each.events if isinstance(event, RoundEnded)) for each in (soon, patient)
    ]
    assert ends[0] < 100 and ends[1] >= 600
    assert soon.bytes == patient.bytes


def test_who_is_slow_holds_nobody_up():
    def slow(seat, roles):
        if seat == 1:
            roles[0]._learner.compute.examples_per_second /= 40
        return roles

    played = epidemic(build("full", 5), slow, rounds=16, devices=DeviceSpec(examples_per_second=50)).play()
    assert {seat for _, seat, event in played.events if isinstance(event, CourseEnded)} == set(range(5))
    ends = [
        seconds
        for seconds, seat, event in played.events
        if isinstance(event, RoundEnded) and seat != 1 and event.round < 16  # the last one is over for all at once
    ]
    assert max(ends) < 120
    assert played.told(CaughtUp, 1) and len(played.told(RoundEnded, 1)) < 16, "it goes on where the others are"


# -- what comes --------------------------------------------------------------------------------------------------------


@pytest.fixture
def spreader():
    played = epidemic(build("full", 4), rounds=40, enough=2)
    return EpidemicNode(played.learner(0), played.settings, (1, 2, 3))


def sent(spreader, number):
    return Model(number, spreader._learner.tensors(spreader.params))


async def test_models_of_the_past_and_of_the_far_future_are_not_kept(spreader):
    spreader._round = 5
    for number in (4, 5, 6, 4 + _ROUNDS_AHEAD, 5 + _ROUNDS_AHEAD):
        spreader.model(sent(spreader, number), At(2))
    assert sorted(spreader._mailbox) == [5, 6, 4 + _ROUNDS_AHEAD]


@pytest.mark.smoke
async def test_one_that_comes_twice_counts_once_and_the_last_that_was_waited_for_wakes_the_round(spreader):
    first, again, other = At(1), At(1), At(2)
    for peer in (first, again, other):
        spreader.model(sent(spreader, 0), peer)
    assert len(spreader._mailbox[0]) == 2
    assert [peer.stirred for peer in (first, again, other)] == [0, 0, 1]


def test_strangers_and_rounds_that_are_none_are_refused(spreader):
    for seat in (0, None, 9):
        with pytest.raises(RemoteProtocolError, match="may not send this"):
            spreader.model(sent(spreader, 0), At(seat))
    for number in (-1, 40):
        with pytest.raises(RemoteProtocolError, match="the course has 40"):
            spreader.model(sent(spreader, number), At(1))


@pytest.mark.smoke
async def test_what_is_not_finite_is_left_out_and_told(spreader):
    told = []
    node = type("Node", (), {"emit": staticmethod(told.append)})
    x = torch.zeros(3)
    usable = await spreader._usable(node, 0, x, {1: torch.full((3,), math.nan), 2: torch.full((3,), 4.0)})
    mean = await spreader._mean(x, usable)
    assert mean.tolist() == [2.0] * 3 and x.tolist() == [0.0] * 3
    assert [(type(event), event.peer) for event in told] == [(UpdateMissing, "seat 1")]


@pytest.mark.parametrize(("field", "value"), [("fanout", 0), ("wait_seconds", 0.0), ("enough", -1), ("rounds", 0)])
def test_settings_that_cannot_be_are_refused_by_name(field, value):
    with pytest.raises(ConfigError, match=rf"^course\.{field} is "):
        EpidemicSettings(**{field: value})


def test_links_must_go_both_ways_and_to_everybody():
    assert (
        EPIDEMIC.needs(build("exponential", 6))
        == "links must go both ways, because every node may choose any neighbour"
    )
    assert EPIDEMIC.needs(Topology.from_edges(4, [(0, 1), (2, 3)])) == "the graph must be connected"
    assert EPIDEMIC.needs(build("full", 4)) is None
