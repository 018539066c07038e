"""Nodes that stream compressed changes, in simulated networks."""

from collections import Counter

import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.events import RoundStarted, Trouble
from p2pfl.rounds.gossip.catch_up import WentOnAlone
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.streaming.exchange import ChangeExchange
from tests.matrix.places import in_memory, on_hosts, simulated
from tests.rounds.kit import fit
from tests.sweeps import full

pytestmark = pytest.mark.slow
TABLES = {
    "course": {"name": "gossip-diloco", "rounds": 40, "fragments": 2, "evaluate_every": 1000},
    "topology": {"family": "full", "n": 4},
    "data": {"subsample": 0.3},
    "train": {"steps": 4, "batch_size": 16, "lr": 0.3},
    "compress": {"up": {"select": "top-k", "fraction": 0.1, "values": "codebook", "bits": 2}},
    "devices": {"examples_per_second": 64},  # a round takes a second
    "network": {"latency_ms": 100},
}


def course(**changes):
    return prepare(from_mapping({name: TABLES.get(name, {}) | changes.get(name, {}) for name in TABLES | changes}))


def played(**changes):
    setup, events = course(**changes), []
    outcome = simulate(setup, told=lambda *event: events.append(event))
    assert len({states[0]["params"].numpy().tobytes() for states in outcome.end.roles.values()}) == 1
    assert [each.round for each in outcome.rounds] == [*range(1, setup.config.course.rounds + 1)]
    return outcome, events


def starts(events, seat):
    return [seconds for seconds, at, event in events if at == seat and isinstance(event, RoundStarted)]


@pytest.fixture
def calls(monkeypatch):
    """Counts fetched changes and whole models."""
    found = Counter()
    for name in ("_fetch", "_adopt"):
        call = getattr(ChangeExchange, name)
        monkeypatch.setattr(ChangeExchange, name, lambda *a, name=name, call=call: found.update([name]) or call(*a))
    return found


def absent(folder, since, until):
    (folder / "trace.csv").write_text(f"3,{since},false\n3,{until},true\n")
    return {"trace": str(folder / "trace.csv")}


@pytest.mark.smoke
def test_it_computes_the_formulas_of_the_manual():
    changes = {"course": {"rounds": 6, "gain": 1.2}, "compress": {"up": {"select": "top-k", "fraction": 0.2}}}
    setup = course(**changes)
    common = setup.model.initial.clone()
    fresh, error, sent = torch.zeros(3, 4, len(common))
    for round in range(6):
        part, before, sent = slice(round % 2, None, 2), sent, torch.zeros_like(sent)
        for seat in range(4):
            start = common + fresh[seat] + 0.5 * error[seat] + before[seat]
            trained = fit(start, setup.model, setup.shards[seat], setup.config.train, seed_of(0, "fit", round, seat))
            fresh[seat] += trained.params - start
            wanted = (error + fresh)[seat, part]
            sent[seat, part] = wanted * (wanted.abs() >= wanted.abs().topk(len(wanted) // 5).values[-1])
            error[seat, part], fresh[seat, part] = wanted - sent[seat, part], 0
        common += 1.2 * before.mean(0)
    assert torch.allclose(played(**changes)[0].params, common + 1.2 * sent.mean(0), atol=1e-5)


@pytest.mark.parametrize("family", [full("full"), "ring", full("chain"), full("random-matching")])
def test_each_change_reaches_each_node_once_and_nobody_waits(family, calls):
    outcome, events = played(topology={"family": family, "n": 6})
    assert outcome.rounds[-1].metrics["accuracy"] > 0.88
    assert calls == {"_fetch": sum(len(starts(events, seat)) for seat in range(6)) * 5}
    for times in (starts(events, seat) for seat in range(6)):
        assert len(times) >= 38 and times[-1] - times[0] == pytest.approx(len(times) - 1)
    assert not [event for _, _, event in events if isinstance(event, Trouble)]


@pytest.mark.pairings("28-48-8-True")
@pytest.mark.parametrize(("history", "whole"), [(32, False), (8, True)])
@pytest.mark.parametrize(("since", "until"), [(5, 22), (28, 48)])
def test_a_node_that_returns_needs_a_model_only_after_a_long_absence(history, whole, since, until, calls, tmp_path):
    _, events = played(course={"history": history, "rejoin_seconds": 60}, availability=absent(tmp_path, since, until))
    assert calls["_adopt"] == whole
    assert not [at for at in starts(events, 3) if since + 1 < at < until]


def test_a_node_that_went_on_alone_takes_the_model_of_the_others(calls, tmp_path):
    outcome, events = played(course={"history": 8, "rejoin_seconds": 2}, availability=absent(tmp_path, 5, 22))
    assert [seat for _, seat, event in events if isinstance(event, WentOnAlone)] == [3]
    assert calls["_adopt"] and outcome.rounds[-1].metrics["accuracy"] > 0.85


def test_slow_nodes_skip_rounds_and_still_send_each_fragment():
    _, events = played(devices={"measured": [64, 32]}, topology={"n": 6})
    counts = Counter((seat, event.round % 2) for _, seat, event in events if isinstance(event, RoundStarted))
    assert len(counts) == 12 and 9 <= min(counts.values()) <= 11 and max(counts.values()) == 20


def test_training_waits_for_links_that_are_too_slow(calls):
    outcome, _ = played(network={"uplink_mbps": 0.004})
    assert outcome.virtual_seconds > 60 and not calls["_adopt"]


@pytest.mark.parametrize("family", [full("full"), "ring"])
def test_links_that_break_lose_nothing(family):
    outcome, _ = played(network={"loss_every_seconds": 10}, topology={"family": family})
    assert outcome.rounds[-1].metrics["accuracy"] > 0.85


def test_running_statistics_and_entropy_coding():
    up = {"values": "codebook", "bits": 3, "entropy": "zlib"}
    outcome, _ = played(model={"name": "tests.rounds.kit:Normalised"}, course={"fragments": 3}, compress={"up": up})
    assert outcome.rounds[-1].metrics["accuracy"] > 0.85


@pytest.mark.smoke
def test_a_training_that_diverges_is_not_sent():
    with pytest.raises(CourseError, match=r"lower train\.lr"):
        played(train={"lr": 1e30}, course={"rounds": 2})


def test_nodes_agree_after_a_pause_and_without_a_killed_one():
    assert len(set(in_memory(course(course={"rounds": 8}), pause=3))) == 1
    assert len(set(simulated(course(), lost=3)[:3])) == 1


@pytest.mark.parametrize("seeds", [full("--seeds=8"), "--seed=92"])  # 92: a node restarts when the others have finished
def test_it_ends_under_random_faults(seeds, tmp_path):
    (tmp_path / "c.toml").write_text(course_text(course(course={"history": 8}).config))
    assert main(["fuzz", str(tmp_path / "c.toml"), "--topologies", "full:4", seeds]) == 0


@pytest.mark.sockets(patient=True)
async def test_four_processes_end_with_one_model_though_one_is_killed_and_restarted(tmp_path):
    hashes = await on_hosts(course(course={"rounds": 60, "rejoin_seconds": 120}), tmp_path, again=2)
    assert len(set(hashes)) == 1 and hashes[0]


@pytest.mark.parametrize(
    "wrong",
    [{"outer_lr": 1.0}, {"private": ["1.*"]}, {"history": 7}, {"fragments": 0}, {"retain": 2}, {"gain": 9}],
    ids=str,
)
def test_settings_that_do_not_fit_are_named(wrong):
    with pytest.raises(ConfigError, match=f"course.{next(iter(wrong))}"):
        course(course=wrong)
