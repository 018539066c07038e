"""Peers that lie about rounds, endings and models, against the real protocols."""

from collections import defaultdict
from itertools import pairwise

import pytest

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import CourseEnded, RoundStarted, UpdateMissing
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.gossip.node import RoundsSkipped
from p2pfl.rounds.gossip.own_pace import ForgedNote
from p2pfl.rounds.streaming.exchange import ModelUnconfirmed
from tests.benchmarks import liars
from tests.end_to_end.process import free_port, node
from tests.sweeps import full

pytestmark = pytest.mark.slow
LIES = ["rounds", "endings", "models"]
KINDS = {
    "dpsgd": {"name": "dpsgd"},
    "gossip-diloco": {"name": "gossip-diloco"},
    "epidemic": {"name": "epidemic"},
    "adpsgd": {"name": "adpsgd"},
    "gossip-learning": {"name": "gossip-learning"},
    "swift": {"name": "swift"},
    "streaming": {"name": "gossip-diloco", "fragments": 2},
}
HARMLESS = {"name": "scale", "strength": 1.0, "seats": [0]}


def config(course, n=5, family="full", **tables):
    usual = {"data": {"subsample": 0.3}, "train": {"steps": 4, "batch_size": 16, "lr": 0.5}}
    usual |= {"partition": {"scheme": "iid"}, "devices": {"examples_per_second": 64}}
    course = {"rounds": 12, "evaluate_every": 1000} | course
    return from_mapping(usual | {"course": course, "topology": {"family": family, "n": n}} | tables)


def run(played):
    """The outcome, and the events of honest nodes by their type, with time and seat."""
    events = defaultdict(list)

    def told(seconds, seat, event):
        if seat not in played.attack.seats:
            events[type(event)].append((seconds, seat, event))

    return simulate(prepare(played), told=told), events


def accuracy(outcome):
    return outcome.rounds[-1].metrics["accuracy"]


def away(folder, seat, since, until):
    (folder / "trace.csv").write_text(f"{seat},{since},false\n{seat},{until},true\n")
    return {"availability": {"trace": str(folder / "trace.csv")}}


@pytest.mark.parametrize("kind", KINDS)
def test_a_robust_rule_withstands_a_liar(kind):
    course = KINDS[kind] | {"robust": {"rule": "norm-bound" if kind == "streaming" else "median"}}
    outcome, events = run(config(course, attack={"name": "sign-flip", "seats": [0], "lies": LIES}))
    assert accuracy(outcome) > (0.75 if kind in ("dpsgd", "epidemic", "adpsgd") else 0.6), "others learn more slowly"
    assert not events[CaughtUp] and len(events[RoundStarted]) == 4 * 12


def accuracy_of_ten(kind, *, liars, rule):
    """The course of benchmarks/liars.py for ten peers. In streaming, each gets the changes of all, which is slow."""
    robust = {} if rule == "mean" else {"robust": {"rule": rule, "byzantine": 2}}
    tables = {
        "seed": 1,
        "data": {},
        "partition": {"scheme": "dirichlet", "alpha": 1.0},
        "train": {"steps": 4, "batch_size": 32, "lr": 0.5},
        "devices": {"examples_per_second": 128},
    }
    if liars:
        tables["attack"] = {"name": "sign-flip", "seats": [0, 5], "lies": LIES}
    history = {"history": 8} if kind == "streaming" else {}
    outcome, _ = run(config(KINDS[kind] | {"rounds": 20} | history | robust, n=10, **tables))
    return accuracy(outcome)


@pytest.mark.parametrize(
    ("kind", "peers"), [("dpsgd", 10), ("dpsgd", liars.PEERS), ("epidemic", liars.PEERS), full("streaming", 10)]
)
def test_a_fifth_of_the_peers_lie_in_vain(kind, peers):
    reached = accuracy_of_ten if peers == 10 else liars.accuracy
    honest = reached(kind, liars=False, rule="mean")
    assert reached(kind, liars=True, rule=liars.KINDS[kind][1]) > honest - 0.05


@pytest.mark.parametrize("kind", KINDS)
def test_the_same_liar_ruins_the_mean(kind):
    outcome, _ = run(config(KINDS[kind], attack={"name": "sign-flip", "seats": [0], "lies": LIES}))
    assert accuracy(outcome) < 0.5


@pytest.mark.parametrize("lie", ["rounds", "endings"])
@pytest.mark.parametrize("kind", ["dpsgd", "streaming"])
def test_a_lone_false_round_moves_nobody_without_a_rule(kind, lie):
    outcome, events = run(config(KINDS[kind], attack=HARMLESS | {"lies": [lie]}))
    assert {event.behind for _, _, event in events[CaughtUp]} <= {12}, "in the end, the liar is really ahead"
    assert len(events[RoundStarted]) >= 4 * 11 and outcome.skipped <= 1


@pytest.mark.parametrize("rule", ["median", "nearest"])
def test_a_node_that_returns_gets_its_model_through_the_rule(rule, tmp_path):
    course = {"name": "dpsgd", "rounds": 30, "deadline_seconds": 0.2, "robust": {"rule": rule}}
    tables = away(tmp_path, 4, 3, 15) | {"devices": {"measured": [64, 64, 64, 64, 8]}}
    outcome, events = run(config(course, attack=HARMLESS | {"lies": LIES}, **tables))
    assert events[CaughtUp] and all(event.round < seconds + 3 for seconds, _, event in events[CaughtUp])
    assert outcome.rounds[-1].metrics["accuracy_min"] > 0.8


def test_nobody_can_say_that_others_have_finished():
    devices = {"measured": [64, 64, 64, 64, 8]}
    _, events = run(config({"name": "adpsgd", "rounds": 4}, attack=HARMLESS | {"lies": ["endings"]}, devices=devices))
    ends = [seconds for seconds, _, _ in events[CourseEnded]]
    assert min(ends) >= 4 * 8, "all stay until the slow node has run its rounds"
    assert {seat for _, seat, _ in events[ForgedNote]} == {1, 2, 3, 4}


@pytest.mark.parametrize("name", ["plexus", "teleportation"])
def test_one_node_does_not_end_sampled_gossip(name):
    course = {"name": name, "sample": 3}
    outcome, events = run(config(course, n=8, attack=HARMLESS | {"lies": LIES}))
    assert len(outcome.rounds) == 12 and accuracy(outcome) > 0.75 and events[UpdateMissing]


def test_forged_changes_and_a_false_whole_model_are_refused(tmp_path):
    course = KINDS["streaming"] | {"rounds": 22, "history": 8, "rejoin_seconds": 60}
    outcome, events = run(config(course, attack=HARMLESS | {"lies": ["models"]}, **away(tmp_path, 4, 3, 16)))
    doubts = [seconds for seconds, seat, _ in events[ModelUnconfirmed] if seat == 1]
    assert min(later - earlier for earlier, later in pairwise(doubts)) > 1, "it waits for rounds until it asks again"
    assert events[ModelUnconfirmed] and not any(event.taken for _, _, event in events[ModelUnconfirmed])
    assert {event.peer for _, _, event in events[UpdateMissing] if event.cause == "unusable"} == {"seat 0"}
    assert not outcome.own and accuracy(outcome) > 0.85


@pytest.mark.smoke
def test_a_run_that_skipped_most_rounds_fails(tmp_path, capsys):
    played = config({"name": "dpsgd"}, n=2, attack=HARMLESS | {"lies": ["rounds"]})
    outcome, events = run(played)
    assert outcome.skipped == 11 and [event for _, _, event in events[RoundsSkipped]] == [RoundsSkipped(11, 12, False)]
    (tmp_path / "c.toml").write_text(course_text(played))
    assert main(["simulate", str(tmp_path / "c.toml"), "--runs", str(tmp_path / "run")]) == 1
    assert "11 of 12 rounds" in capsys.readouterr().out


@pytest.mark.sockets(patient=True)
async def test_a_host_that_skipped_most_rounds_on_one_word_fails(tmp_path):
    file, address = tmp_path / "c.toml", f"127.0.0.1:{free_port()}"
    file.write_text(course_text(config({"name": "dpsgd"}, n=2, attack=HARMLESS | {"lies": ["rounds"]})))
    async with node(tmp_path / "liar", "--course", str(file), "--listen", address) as liar:
        await liar.row("node")
        async with node(tmp_path / "misled", "--peers", address) as misled:
            assert await misled.end() == 1 and "11 of 12 rounds" in misled.stderr


def test_a_slow_node_that_skips_most_rounds_is_no_failure():
    outcome, events = run(config(KINDS["streaming"] | {"rounds": 24}, devices={"measured": [64, 64, 64, 64, 8]}))
    assert {event.confirmed for _, _, event in events[RoundsSkipped]} == {True} and not outcome.skipped


@pytest.mark.parametrize(
    ("course", "tables", "field"),
    [
        ({"name": "fedavg"}, {"attack": HARMLESS | {"seats": [1], "lies": LIES}}, "attack.lies"),
        ({"name": "dpsgd"}, {"attack": HARMLESS | {"lies": ["age"]}}, "attack.lies"),
        ({"name": "pushsum", "robust": {"rule": "median"}}, {}, "course.robust is given"),
        ({"name": "swift", "robust": {"rule": "median", "byzantine": 3}}, {}, "course.robust.byzantine"),
        (KINDS["streaming"] | {"robust": {"rule": "krum"}}, {}, "course.robust.rule"),
        (KINDS["streaming"] | {"robust": {"rule": "median", "byzantine": 3}}, {}, "course.robust.byzantine"),
        (KINDS["streaming"] | {"robust": {"rule": "median"}}, {"compress": {"up": {"select": "top-k"}}}, "robust.rule"),
    ],
)
def test_settings_that_cannot_work_are_named(course, tables, field):
    with pytest.raises(ConfigError, match=field):
        prepare(config(course, **tables)).check()
