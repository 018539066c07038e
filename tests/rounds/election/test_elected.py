"""Peers that elect their leader get what a fixed server gets, with every algorithm and every protection."""

import asyncio
from contextlib import nullcontext
from pathlib import Path

import pytest

from p2pfl.consensus.replica import Replica, StateDiffers
from p2pfl.course.catalogue import ALGORITHMS as KNOWN
from p2pfl.errors import AggregationAborted, ConfigError, NoUpdates
from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted, UpdateMissing
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.privacy_names import PRIVACY
from p2pfl.rounds.secure.masked_server import ModelShifted, SecureAggregation
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.deadline import DeadlineDoubled
from p2pfl.rounds.server.strategy import Trained, Training
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.minimums import SiteMinimums
from tests.matrix.table import ALGORITHMS, BOTH
from tests.rounds.election.peers import peers
from tests.sweeps import sweep


def has_a_mean(name):
    algorithm = KNOWN[name.partition(",")[0]]
    traits = algorithm.traits
    is_a_star = traits is not None and traits.server and algorithm.family == "star" and not algorithm.party_model
    return is_a_star and traits.rounds and not traits.needs_each_update and ALGORITHMS[name].in_step


WITH_A_MEAN = [name for name in ALGORITHMS if has_a_mean(name)]
USUAL = ("fedopt", "scaffold", "fedavg, compressed", "ditto", "fedex", "feddyn", "fedswa", "ifca")
EACH = sweep(WITH_A_MEAN, USUAL)
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]
DP_SGD = {"privacy": {"mode": "ldp", "unit": "example", "epsilon": 8.0, "deterministic_noise": True}}
FEATURES = {
    **{privacy: {"privacy": privacy} for privacy in PRIVACY[1:]},
    "best": {"keep": "best", "rounds": 6, "server_lr": 1.0},
    "patience": {"patience": 1, "rounds": 30, "server_lr": 1.0},
    "target": {"target_accuracy": 0.5, "rounds": 30},
    "cohorts": {"fraction": 0.6},
    "a sampler": {"fraction": 0.6, "sampler": "power-of-choice", "ask": ["examples"]},
    "a robust rule": {"robust": {"rule": "median"}},
    "clients' metrics": {"evaluate": "both", "best_by": "client_loss", "keep": "best"},
    "compression": {"more": BOTH},
    "bfloat16": {"more": {"model": {"wire": "bfloat16"}}},
    "DP-SGD": {"more": DP_SGD},
}


def dies_in_round(run, round):
    """Kill seat 0 for good when it begins this round."""

    def on_event(seat, event):
        if isinstance(event, RoundStarted) and (seat, event.round) == (0, round):
            asyncio.get_running_loop().call_soon(lambda: run.world.kill(0, for_good=True))

    run.on_event = on_event
    return run


@pytest.mark.parametrize("name", EACH)
def test_each_algorithm_gives_the_bits_of_a_fixed_server_whoever_leads(name):
    """Seat 0 has no examples here, so its death changes nothing but the leader."""
    fixed = peers(name, coordinator="fixed", server_trains=False).run()
    calm = peers(name, server_trains=False).run()
    assert [calm.model(seat) for seat in range(4)] == [fixed.model(seat) for seat in range(4)]
    stricken = dies_in_round(peers(name, server_trains=False), 2).run()
    assert [stricken.model(seat) for seat in (1, 2, 3)] == [fixed.model(seat) for seat in (1, 2, 3)]
    assert [event.round for event in stricken.told(RoundEnded, 1)][-2:] == [2, 3]
    assert not calm.told(StateDiffers) and not stricken.told(StateDiffers)


@pytest.mark.parametrize("feature", FEATURES)
def test_all_peers_end_with_the_bits_of_a_fixed_server_that_trains(feature):
    fixed = peers("fedopt", 5, coordinator="fixed", **FEATURES[feature]).run()
    run = peers("fedopt", 5, **FEATURES[feature]).run()
    assert {run.model(seat) for seat in range(5)} == {fixed.model(0)}
    assert [event.metrics for event in run.told(RoundEnded)] == [event.metrics for event in fixed.told(RoundEnded)]
    assert [event.rounds for event in run.told(CourseEnded)] == [fixed.told(CourseEnded)[0].rounds] * 5
    assert run.troubles == []


@pytest.mark.parametrize("feature", FEATURES)
def test_the_survivors_of_a_leader_that_trains_end_with_one_model(feature):
    run = dies_in_round(peers("fedopt", 5, **FEATURES[feature]), 2).run()
    assert len({run.model(seat) for seat in range(1, 5)}) == 1
    assert all(event.participants for event in run.told(RoundEnded)) and not run.told(StateDiffers)


@pytest.mark.parametrize("settings", [FEATURES["best"], FEATURES["patience"], FEATURES["a sampler"]], ids=str)
def test_a_successor_knows_the_best_model_and_what_the_sampler_has_seen(settings):
    fixed = peers("fedopt", 5, coordinator="fixed", server_trains=False, **settings).run()
    last = fixed.told(CourseEnded)[0].rounds
    run = dies_in_round(peers("fedopt", 5, server_trains=False, **settings), last).run()
    assert {run.model(seat) for seat in range(1, 5)} == {fixed.model(0)}
    assert {event.rounds for event in run.told(CourseEnded)} == {last}


def test_a_personal_algorithm_runs_with_all_peers():
    run = peers("ditto").run()
    assert len({run.model(seat) for seat in range(4)}) == 4
    assert len({run.role(seat, TrainingPeer).common.numpy().tobytes() for seat in range(4)}) == 1


def test_three_peers_are_enough_for_a_secure_sum_and_two_wait():
    assert [event.participants for event in peers(n=3, privacy="secagg").run().told(RoundEnded)] == [3, 3, 3]
    run = peers(n=3, privacy="secagg", rounds=5)

    async def story():
        await asyncio.sleep(0.5)
        run.world.kill(0)
        await asyncio.sleep(300)
        assert len(run.told(RoundEnded)) < 3 and any("seats 0" in wait for wait in run.world.waits())
        await run.world.restart(0)

    run.run(story())
    assert sum(event.participants == 3 for event in run.told(RoundEnded)) >= 4


@pytest.mark.parametrize(("n", "strict"), [(3, False), (4, True)])
def test_peers_that_are_too_few_for_the_course_or_for_a_policy_wait_and_lose_no_round(n, strict):
    """Seat 2 dies while it trains. Seat 1 may have a policy that does not count the reader of a sum."""
    run = peers(n=n, privacy="secagg+consistency", rounds=4)
    roles, floors = run.world.make_roles, SiteMinimums(counts_server=not strict)
    run.world.make_roles = lambda seat, compute: roles(seat, compute, floors=floors if seat == 1 else None)

    async def story():
        while len(run.told(RoundStarted)) < 2:
            await run.world.seats[0].node.change()
        await asyncio.sleep(0.05)
        run.world.kill(2)
        await asyncio.sleep(300)
        waiting = {wait.partition(":")[0] for wait in run.world.waits() if "of the seats 2" in wait}
        assert len(run.told(RoundEnded)) == 1 and waiting == ({"seat 0"} if strict else {"seat 0", "seat 1"})
        await run.world.restart(2)

    async def later():
        await asyncio.sleep(0.01)
        await story()

    assert [event.participants for event in run.run(later()).told(RoundEnded)] == [n] * 4


def test_a_first_leader_that_returns_after_an_election_follows_at_once():
    run = peers(n=3, privacy="secagg", rounds=4)

    async def story():
        await asyncio.sleep(0.8)
        run.world.kill(0)
        await asyncio.sleep(100)
        await run.world.restart(0)

    run.run(story())
    assert not run.told(UpdateMissing) and not any(seat.node.dispatch.failures for seat in run.world.seats.values())


def test_dp_sgd_under_masks_gives_no_warning_about_its_loss():
    assert peers(privacy="secagg", more=DP_SGD).run().troubles == []


def test_a_sum_that_is_lost_after_the_masks_costs_no_round_even_if_training_has_no_randomness(monkeypatch):
    async def same_again(self, learner, received, round):
        return Trained(received * (1.01 + 0.01 * learner.seat), 10, 1.0)

    async def lose(state):
        monkeypatch.setattr(MaskedSum, "_reveal", reveal)
        await reveal(state)
        raise AggregationAborted("too many are lost")

    reveal = MaskedSum._reveal
    monkeypatch.setattr(Training, "train", same_again)
    monkeypatch.setattr(MaskedSum, "_reveal", lose)
    run = peers(privacy="secagg").run()
    assert [event.participants for event in run.told(RoundEnded)] == [4, 4, 4]
    assert [event.round for event in run.told(ModelShifted)] == [1]


@pytest.mark.parametrize(("chosen", "summed"), [(4, False), (5, True)])
@pytest.mark.usefixtures("few_retries")
def test_a_leader_cannot_pick_fewer_than_half_of_the_peers_for_a_sum(monkeypatch, chosen, summed):
    call = Clients._call
    monkeypatch.setattr(Clients, "_call", lambda self, node, drawn: call(self, node, sorted(drawn)[:chosen]))
    monkeypatch.setattr(SecureAggregation, "_check_list", lambda *_: None)
    run = peers(n=9, privacy="secagg", rounds=1)
    with nullcontext() if summed else pytest.raises(NoUpdates):
        run.run()
    assert bool(run.told(AggregationLeft)) is not summed


def test_an_adaptive_deadline_passes_to_the_next_leader():
    run = dies_in_round(peers(n=5, deadline="adaptive", deadline_seconds=0.05, min_clients=4), 2).run()
    assert run.told(DeadlineDoubled, 0) and len(run.told(DeadlineDoubled, 1)) < len(run.told(DeadlineDoubled, 0))


def test_the_state_tells_nothing_that_a_leader_has_measured_on_its_own_examples():
    def values(**course):
        candidate = peers("fedopt", **course).run().role(1, TrainingPeer)
        return candidate.replica[candidate.consensus.committed.state].state

    assert not {"best", "best_value", "since_best"} & values().keys()
    assert "best_value" not in values(keep="best") and "best" in values(keep="best")
    assert values(target_accuracy=0.2)["ended"] == "the target is reached"


@pytest.mark.parametrize("forgets", [False, True])
def test_an_algorithm_of_ones_own_gives_the_bits_of_a_server_and_is_told_if_its_state_is_not_whole(tmp_path, forgets):
    source = (Path(__file__).parents[3] / "examples/own_algorithm.py").read_text()
    if forgets:
        source = source.replace("def state(", "def no_state(").replace("def resume(", "def no_resume(")
    (file := tmp_path / f"mine_{forgets}.py").write_text(source)
    course = {"more": {"course": {"name": f"{file}:FEDACG"}}, "privacy": "secagg"}
    run = peers(**course).run()
    (model,) = {run.model(seat) for seat in range(4)}
    assert forgets or model == peers(coordinator="fixed", **course).run().model(0)
    assert {event.names for event in run.told(StateDiffers)} == ({"the model to train from"} if forgets else set())


def test_a_follower_fetches_only_the_mean(monkeypatch):
    fetched, fetch = [], Replica.fetch
    monkeypatch.setattr(Replica, "fetch", lambda self, *asked: fetched.append(asked) or fetch(self, *asked))
    peers("fedopt", keep="best").run()
    assert len(fetched) == 3 * 3, "three followers in three rounds, although the state has four tensors"


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "more", "why"),
    [
        ("fedbuff", {}, "synchronous rounds"),
        ("gcfl", {}, "each single site"),
        ("fedavg", {"privacy": {"mode": "cdp", "epsilon": 8.0}}, "trusted server"),
    ],
)
def test_what_needs_one_server_is_refused(name, more, why):
    with pytest.raises(ConfigError, match=f"course.coordinator is 'elect'.*{why}"):
        peers(name, more=more, server_trains=False)
