import asyncio
import doctest
from collections import Counter
from functools import cache, partial
from itertools import islice
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

import p2pfl.rounds.server.clients
from p2pfl.aggregators.rules import SERVER, rules_where
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.events import AggregationFailed, RoundEnded
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Evaluate, Finish, Finished, Rating, Score
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.client_sampling import _shuffled
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.topology.families import build
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow


def test_the_docstrings_are_true():
    assert doctest.testmod(p2pfl.rounds.server.clients).failed == 0


@given(st.integers(0, 60), st.integers(0, 2**32), st.integers(0, 60))
def test_a_draw_is_a_permutation_and_the_same_however_far_it_is_read(clients, seed, read):
    seats = range(100, 100 + clients)
    whole = list(_shuffled(seats, Random(seed)))
    assert sorted(whole) == list(seats)
    assert list(islice(_shuffled(seats, Random(seed)), read)) == whole[:read]


def test_a_draw_from_millions_costs_what_is_read_of_it():
    drawn = list(islice(_shuffled(range(10**9), Random(1)), 100))
    assert len(set(drawn)) == 100
    assert sum(drawn) / 100 == pytest.approx(5e8, rel=0.2)


def test_every_place_is_as_likely_as_any_other():
    counts = Counter(next(_shuffled(range(5), Random(seed))) for seed in range(5000))
    assert all(abs(count - 1000) < 150 for count in counts.values())


COORDINATED = [rule for rule in rules_where(lambda row: SERVER in row.places) if rule != "mean"]


def played(rule, attack="sign-flip", *, course="fedavg", byzantine=2, told=lambda *_: None, **more):
    robust = {"rule": rule, "byzantine": byzantine}
    given = {
        "course": {"name": course, "rounds": 8, "evaluate_every": 8, "robust": robust, **more.pop("settings", {})},
        "topology": {"n": 12},
        "model": {"name": "logistic"},
        "train": {"epochs": 5},
        **({"attack": {"name": attack, "seats": [7, 11], **more.pop("how", {})}} if attack else {}),
        **more,
    }
    return simulate(prepare(from_mapping(given)), told=lambda seconds, seat, event: told(event))


@cache
def unhindered():
    return played("mean", "").rounds[-1].metrics["accuracy"]


FAR = {"knowledge": "all", "strength": 10.0}


@pytest.mark.parametrize(("attack", "how"), [("sign-flip", {}), ("ipm", FAR)])
def test_the_mean_learns_nothing_where_two_attack(attack, how):
    assert played("mean", attack, how=how).rounds[-1].metrics["accuracy"] < unhindered() - 0.2


@pytest.mark.pairings
@pytest.mark.parametrize(("attack", "how"), [("sign-flip", {}), ("ipm", FAR)])
@pytest.mark.parametrize("rule", COORDINATED)
def test_a_robust_rule_hardly_notices(rule, attack, how):
    assert played(rule, attack, how=how).rounds[-1].metrics["accuracy"] > unhindered() - 0.05


@pytest.mark.parametrize(
    ("course", "more"),
    [
        ("fedavg", {"settings": {"coordinator": "elect"}}),
        ("fedopt", {}),
        ("fedbuff", {"settings": {"goal": 10}}),
        ("hierarchical", {"byzantine": 1, "topology": {"n": 13, "parameters": {"edges": 3}}}),
    ],
)
def test_other_coordinators_withstand_attackers_as_well(course, more):
    found = [played(rule, course=course, **dict(more)).rounds[-1].metrics["accuracy"] for rule in ("mean", "median")]
    assert found[0] < 0.5 < 0.8 < found[1]


IN_GROUPS = {"privacy": "secagg", "secagg": {"most_examples": 200, "clip": 1.0}}


@pytest.mark.parametrize("rule", ["mean", "median"])
def test_groups_that_add_up_in_secret_withstand_attackers(rule):
    """Nobody sees an update, and yet the two who attack can spoil but two of six sums."""
    settings = IN_GROUPS | {"robust": {"rule": rule, "byzantine": 2, "groups": 6 if rule != "mean" else 0}}
    found = played(rule, settings=settings, topology={"n": 25}).rounds[-1].metrics["accuracy"]
    assert found < 0.5 if rule == "mean" else found > 0.7


def test_groups_of_unequal_size_wait_for_all_their_clients():
    settings = IN_GROUPS | {"rounds": 2, "robust": {"rule": "median", "byzantine": 1, "groups": 3}}
    outcome = played("median", settings=settings, how={"seats": [1]}, topology={"n": 11})
    assert [each.participants for each in outcome.rounds] == [10, 10]


def test_groups_must_be_large_enough_to_hide_in():
    settings = IN_GROUPS | {"robust": {"rule": "median", "byzantine": 1, "groups": 4}}
    with pytest.raises(ConfigError, match="a group can finish with 2 sites; secure aggregation needs at least 3"):
        played("median", settings=settings)


@pytest.mark.parametrize(("rule", "clients"), [("median", 3), ("krum", 5), ("bulyan", 7)])
def test_who_sends_nonsense_is_one_less_to_withstand(rule, clients):
    """With just as many clients as the rule needs, of which one gives none that can be used."""
    how = {"how": {"seats": [clients]}, "topology": {"n": clients + 1}}
    assert played(rule, "nan", byzantine=1, **how).rounds[-1].metrics["accuracy"] > 0.7


def test_edges_may_have_more_examples_than_one_client():
    settings = {"most_examples": 400}  # each has 160
    tree = {"n": 13, "parameters": {"edges": 3}}
    found = played("median", "", course="hierarchical", byzantine=1, settings=settings, topology=tree)
    assert found.rounds[-1].metrics["accuracy"] > 0.7


def test_what_clients_claim_does_not_decide_how_good_a_model_is():
    """One of eleven says that it has found all right on more examples than there are."""

    class Boaster(Trainer):
        @Evaluate.handler
        async def evaluate(self, ask, peer):
            return Score(Rating({"accuracy": 1.0}, 10**6))

    def roles(setup, seat, *more):
        (role,) = Setup.roles(setup, seat, *more)
        return (Boaster(setup.learner(seat, Inline()), 0),) if seat == 5 else (role,)

    settings = {"evaluate": "clients", "evaluate_every": 1, "robust": {"rule": "median", "byzantine": 2}}
    given = {
        "course": {"name": "fedavg", "rounds": 1, **settings},
        "topology": {"n": 12},
        "model": {"name": "logistic"},
    }
    setup = prepare(from_mapping(given))
    world = World(12, partial(roles, setup), Inline())
    ended = []
    run_virtual(world.run(lambda seconds, seat, event: ended.append(event) if isinstance(event, RoundEnded) else None))
    assert ended[0].metrics["client_accuracy"] < 0.95


@pytest.mark.smoke
def test_groups_that_all_fail_are_a_round_without_an_update():
    settings = IN_GROUPS | {"robust": {"rule": "median", "byzantine": 1, "groups": 3}, "deadline_seconds": 1e-6}
    with pytest.raises(CourseError, match="none of 8 rounds brought an update"):
        played("median", "", settings=settings)


def test_a_round_with_too_few_updates_has_none():
    events = []
    settings = {"deadline_seconds": 1.0, "rejoin_seconds": 0.0, "exclude_after": 0}
    slow = {"devices": {"stragglers": 0.3, "straggler_factor": 1e4}}
    with pytest.raises(CourseError, match="none of 8 rounds brought an update"):
        played("bulyan", "", settings=settings, told=events.append, **slow)
    failed = [event for event in events if isinstance(event, AggregationFailed)]
    assert len(failed) == 8 and "bulyan against 2 needs 11" in failed[0].reason


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"byzantine": 5}, "krum against 5 needs 13 updates, and a round ends with 11"),
        ({"settings": {"quorum": 0.5}}, "krum against 2 needs 7 updates, and a round ends with 6"),
        ({"course": "scaffold"}, r"course\.robust.*scaffold does not support"),
        ({"settings": {"privacy": "secagg"}}, r"course\.robust\.groups is 0, .* course\.privacy is"),
        ({"compress": {"up": {"select": "top-k", "memory": "ef21"}}}, r"\[course\.robust\] is given.*ef21"),
        ({"privacy": {"mode": "cdp", "noise_multiplier": 1.0}}, r"privacy\.mode is 'cdp', and \[course\.robust\]"),
    ],
)
def test_what_does_not_go_with_a_robust_rule_is_refused(more, message):
    with pytest.raises(ConfigError, match=message):
        played("krum", "", **more)


class Unhurried(Trainer):
    """A client that takes long to get the result, and ends without it if the server does not wait."""

    async def run(self, node):
        self.given_up = False
        await super().run(node)

    @Finish.handler
    async def finish(self, ask: Finish, peer: Peer) -> Finished:
        try:
            await asyncio.sleep(20)
        except asyncio.CancelledError:
            self.given_up = True
            self._over.set()
            raise
        return await super().finish(ask, peer)


@pytest.mark.parametrize("slowest", [100, 1e9], ids=["large", "small"])
def test_a_server_waits_longer_for_clients_that_are_given_a_large_result(slowest, monkeypatch):
    monkeypatch.setattr(p2pfl.rounds.server.clients, "_SLOWEST", slowest)
    found = Played(FEDAVG, FedAvgSettings(rounds=1, evaluate="none", rejoin_seconds=5), build("star", 3))
    clients = [Unhurried(found.learner(seat), 0) for seat in (1, 2)]
    found.recast = lambda seat, roles: (clients[seat - 1],) if seat else roles
    found.play()
    assert [client.given_up for client in clients] == [slowest > 100] * 2
