"""A few histories hold, and the judge notices each kind of falsified record."""

from dataclasses import replace

import numpy as np
import pytest

from tests.app.topologies.histories.plan import IDLE_SECONDS, ROUNDS, Fault, Plan
from tests.app.topologies.histories.record import Note, Record
from tests.app.topologies.histories.trial import judge, try_seed

TOPOLOGIES = ["peers", "star", "hierarchy", "ring", "torus", "sampled"]
ALL = {0, 1, 2, 3}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_history_keeps_the_contract(topology, seed):
    try_seed(topology, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [93, 127], ids=["a split drops updates", "a site skips to the end"])
def test_a_masked_site_is_told_what_its_model_lacks(seed):
    try_seed("torus", seed)


def model_of(rounds, shares=(0.1, 0.2, 0.3, 0.4)):
    model = np.zeros((ROUNDS, len(ALL)))
    model[:rounds] = shares
    return model


def result_of(number, shares=(0.1, 0.2, 0.3, 0.4)):
    return np.outer([1, number, number + 1], shares)


def true_record(topology="star", rounds=ROUNDS):
    """A history in which one broken link has had no effect."""
    record = Record(Plan(topology, 0, [1, 2, 3, 4], [0] * 4, has_local=True, faults=[Fault("cut", (0,), 0, 0)]))

    def at_all(time, kind, **facts):
        record.notes += [Note(time, site, 1, kind, **facts) for site in ALL]

    at_all(0, "start")
    for number in range(rounds):
        at_all(number, "round", round=number, model=model_of(number), local=[*range(number)])
        for site in ALL:
            trained = model_of(number)
            trained[number, site] = 1
            record.notes.append(Note(number, site, 1, "trained", number, trained))
        facts = {"round": number, "model": model_of(number + 1), "contributors": ALL, "counted": True}
        at_all(number, "mean", **facts)
        at_all(number, "called", **facts)
        at_all(number, "pooled", result=result_of(number), **facts)
    at_all(rounds, "final", model=model_of(rounds), local=[*range(rounds)])
    at_all(rounds, "end")
    return record


def broken_rules(record):
    return [breach.rule for breach in judge(record)]


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
def test_a_true_record_passes(topology):
    assert broken_rules(true_record(topology)) == []


@pytest.mark.parametrize("topology", ["star", "ring"])
@pytest.mark.parametrize(
    ("rule", "kind", "number", "changes"),
    [
        ("wrong mean", "mean", 1, {"model": model_of(2, 0.25)}),
        ("wrong contributors of a mean", "mean", 1, {"contributors": {0}}),
        ("in the mean, but not counted", "mean", 1, {"counted": False}),
        ("counted, but not in the mean", "mean", 1, {"model": model_of(1)}),
        ("wrong pooled result", "pooled", 1, {"result": result_of(1, [0.25] * 4)}),
        ("wrong contributors of a call", "pooled", 1, {"contributors": {0, 1, 2}}),
        ("counted, but not in the result", "pooled", 1, {"result": result_of(2)}),
        ("in the result, but not counted", "pooled", 1, {"counted": False}),
        ("own value as the result", "pooled", 1, {"result": result_of(1, [1, 0, 0, 0]), "counted": False}),
        ("two results of one call", "pooled", 1, {"result": result_of(1, [1 / 6, 2 / 6, 3 / 6, 0])}),
        ("result of an earlier model", "pooled", 1, {"result": result_of(0), "counted": False}),
        ("stored result without a warning", "pooled", 1, {"result": result_of(0), "model": model_of(1)}),
        ("the local state is off, without a warning", "round", 2, {"local": [0]}),
        ("ends without the final model or a reason", "final", None, {"model": model_of(2)}),
        ("error under a single fault", "pooled", 1, {"kind": "refused"}),
        ("never ends", "end", None, {"kind": "waiting"}),
        ("crash", "end", None, {"kind": "crash"}),
        ("long idle wait", "end", None, {"time": 2 * IDLE_SECONDS}),
    ],
)
def test_a_falsified_note_is_noticed(topology, rule, kind, number, changes):
    record = true_record(topology)
    [note] = record.of(kind, site=0, round=number)
    record.notes[record.notes.index(note)] = replace(note, **changes)
    assert rule in broken_rules(record)


def test_a_run_may_end_early_only_if_a_script_says_so():
    record = true_record(rounds=2)
    assert broken_rules(record) == ["the run ends early"]
    record.notes.append(Note(1, 0, 1, "finish", 1, model_of(2)))
    assert broken_rules(record) == []


def test_a_run_must_end_after_finish():
    record = true_record()
    record.notes.append(Note(0, 0, 1, "finished", 0, model_of(1)))
    assert broken_rules(record) == ["the run goes on after its end"]
