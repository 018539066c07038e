"""A few histories hold, and the judge notices each kind of falsified record."""

import errno
import math
import os
from dataclasses import replace

import numpy as np
import pytest

from tests.script.course_backend.histories.endless import (
    SEATS,
    ServiceTrial,
    Spell,
    draw_service,
    judge_service,
    try_service,
)
from tests.script.course_backend.histories.plan import IDLE_SECONDS, ROUNDS, Fault, Plan
from tests.script.course_backend.histories.record import AFTER, Note, Record, rounds_in
from tests.script.course_backend.histories.trial import judge, try_seed
from tests.sweeps import sweep

TOPOLOGIES = ["peers", "star", "hierarchy", "ring", "torus", "sampled"]
ALL = {0, 1, 2, 3}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_history_keeps_the_contract(topology, seed):
    try_seed(topology, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 7, 13, 46])  # 7 and 13 have a newcomer, and 46 loses a mean
def test_no_history_of_a_star_shows_a_site_without_consent(seed):
    try_seed("mixed", seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [17, 27])
def test_a_quiet_site_repeats_a_round_whose_mean_waits_for_it(seed):
    try_seed("star", seed)


@pytest.mark.slow
def test_a_first_site_that_is_cut_off_while_it_compares_its_weights_asks_again():
    try_seed("hierarchy", 6)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [93, 127], ids=["a split drops updates", "a site skips to the end"])
def test_a_masked_site_is_told_what_its_model_lacks(seed):
    try_seed("torus", seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("column", "seed"),
    [
        ("peers-runs", 1),  # a full disk at a site
        ("peers-runs", 2),  # all sites restart, with patience
        ("star-runs", 8),  # with course.min_clients
        ("star-runs", 12),  # all sites restart, with endless patience
        ("peers-runs", 3),  # a site misses an end
        ("peers-runs", 6),  # a site restarts after the last mean, and the others have endless patience
        ("peers-runs", 18),  # a call after the loop is lost, and a restart comes by it again
        ("peers-runs", 21),  # a late site asks for a round of a loop that the others have left by break
        ("peers-runs", 90),  # two late sites have a majority of the votes, but are too few for a sum
        ("peers-runs", 95),  # a site that has left early is started again
        ("star-runs", 9),  # a full disk at the server
        ("star-runs", 15),  # a site misses an end
        ("star-runs", 28),  # all sites restart while some have a goodbye behind them
        ("ring-runs", 4),  # a site leaves a run late, without any fault
        ("ring-runs", 5),
        ("ring-runs", 19),  # a site leaves early, and is linked for its next run during the agreement
        ("ring-runs", 21),  # two absent sites cut the ring, and a site of one part is started again
        ("ring", 26),  # a late site waits for the others' goodbyes
        ("torus-runs", 5),  # a masked site misses all rounds of a run
        ("hierarchy-runs", 5),  # a full disk at an edge server between two runs
        ("sampled-runs", 5),  # a frozen site wakes while the server is in the next run
        ("hierarchy-runs", 3),  # an edge server has too few sites for a sum
        ("sampled-runs", 1),
        ("fedavgm", 3),  # in both, the server restarts with a state
        ("fedopt", 1),
        ("star-restored", 7),  # the backup lacks the result of a call after a lost mean
        ("star-restored", 14),  # it is from the first round, and a site has left since
        ("fedavgm-restored", 4),  # all stop, and the operator puts the newer folder back
    ],
)
def test_a_series_keeps_the_contract(column, seed):
    try_seed(column, seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(1, 11), [1, 2]))
@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
def test_a_run_goes_on_once_a_hung_site_is_left_out(topology, seed):
    try_seed(f"{topology}-hangs", seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "seed"),
    [
        ("ring", 15),  # it would train on alone, since one site has left early
        ("ring", 17),  # it has hung in its first training, and the others have agreed on no model
        ("ring", 78),  # another site returns after the end, and finds only the one that hangs
        ("torus", 19),  # it would call a finished site late
        ("torus", 24),  # it adds for itself, and would refuse a call whose result the others have stored
        ("torus", 64),  # two late sites would wait for each other's sum
    ],
)
def test_a_hung_site_of_gossip_wakes_after_the_end(topology, seed):
    try_seed(f"{topology}-hangs", seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(1, 101), [1, 2, 3, 4]))
def test_an_endless_star_goes_on_with_true_means(seed):
    try_service(seed)


@pytest.mark.slow
def test_a_falsified_service_is_noticed():
    plan = replace(draw_service(1), founders=4, halves=("after",), is_masked=True, withholding={3}, ambush=None)
    trial = ServiceTrial(replace(plan, spells=[Spell("quiet", 0, 4, 6)])).run()
    true_notes = trial.notes
    for rule, kind, changes in [
        ("wrong mean", "mean", {"contributors": {0, 1, 2, 3, 4}}),
        ("wrong pooled result", "after", {"result": np.ones((1, SEATS))}),
        ("the sums show a site without consent", "reveals", {"contributors": {0, 1, 2}}),
        ("the run does not go on", "final", {"kind": "waiting"}),
    ]:
        trial.notes = true_notes
        assert not judge_service(trial)
        note = trial.of(kind)[0]
        trial.notes = [replace(each, **changes) if each is note else each for each in true_notes]
        assert rule in [breach.rule for breach in judge_service(trial)]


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


def test_a_round_that_falls_is_noticed():
    record = true_record()
    record.notes.append(replace(record.of("round", round=1)[0], time=ROUNDS))
    assert "a site's round falls" in broken_rules(record)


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
        ("result of another round", "pooled", 1, {"result": result_of(0), "model": model_of(1)}),
        ("result of another round", "pooled", 1, {"result": result_of(2), "counted": False}),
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


@pytest.mark.parametrize(("withholding", "rules"), [({0, 1, 2}, []), ({3}, ["the sums show a site without consent"])])
def test_a_sum_without_a_site_is_noticed_even_if_it_gave_no_result(withholding, rules):
    record = true_record("mixed")
    record.plan.withholding = withholding
    record.notes += [Note(1, 0, 1, "reveals", contributors=members) for members in (ALL, {0, 1, 2})]
    assert broken_rules(record) == rules


def test_a_run_may_end_early_only_if_a_script_says_so():
    record = true_record(rounds=2)
    assert broken_rules(record) == ["the run ends early"]
    record.notes.append(Note(1, 0, 1, "finish", 1, model_of(2)))
    assert broken_rules(record) == []


def test_a_run_must_end_after_finish():
    record = true_record()
    record.notes.append(Note(0, 0, 1, "finished", 0, model_of(1)))
    assert broken_rules(record) == ["the run goes on after its end"]


def falsify(record, kind, changes, **fields):
    for note in record.of(kind, **fields):
        record.notes[record.notes.index(note)] = replace(note, **changes)


def true_series(topology):
    """Two such runs in one script."""
    record = true_record(topology)
    record.plan.runs = 2
    second = [replace(note, time=note.time + 10, run=1) for note in record.notes if note.kind != "start"]
    record.notes = [note for note in record.notes if note.kind != "end"] + second
    return record


@pytest.mark.parametrize("topology", ["peers-runs", "star-runs", "ring-runs"])
def test_each_run_is_judged(topology):
    assert broken_rules(true_series(topology)) == []
    for run in range(2):
        record = true_series(topology)
        falsify(record, "mean", {"model": model_of(2, 0.25)}, site=0, round=1, run=run)
        assert "wrong mean" in broken_rules(record)


def test_no_site_stays_behind_in_an_earlier_run():
    record = true_series("peers-runs")
    falsify(record, "end", {"kind": "waiting", "run": 0}, site=0)
    assert broken_rules(record) == ["locked out of a later run"]


@pytest.mark.parametrize(
    ("back", "patience", "rules"),
    [
        (-100, 0, ["a site that is back is not in a round"]),
        (2, 0, []),
        (2, math.inf, ["a site is left out despite patience"]),
    ],
)
def test_only_an_outage_without_patience_keeps_a_site_out_of_a_round(back, patience, rules):
    record = true_record()
    record.plan.faults = [Fault("kill", (3,), back - 1, back)]
    record.plan.patience = patience
    record.notes += [Note(back, site, 1, "enters") for site in ALL]
    record.notes = [note for note in record.notes if (note.site, note.kind, note.round) != (3, "mean", 2)]
    model = model_of(ROUNDS)
    model[2] = record.shares({0, 1, 2})
    falsify(record, "mean", {"model": model, "contributors": {0, 1, 2}}, round=2)
    falsify(record, "final", {"model": model})
    assert broken_rules(record) == rules


def late_record(topology):
    """Site 0 is killed in the last round. It waits once all others have exited, until an operator helps it."""
    record = true_record(topology)
    record.plan.faults = [Fault("kill", (0,), 2, 50)]
    total = {"round": AFTER, "model": model_of(ROUNDS), "contributors": {1, 2, 3}}
    result = np.outer([1, AFTER, ROUNDS], [0, 1, 1, 1])
    for site in (1, 2, 3):
        record.notes.append(Note(3, site, 1, "called", **total))
        record.notes.append(Note(3, site, 1, "pooled", result=result, counted=True, **total))
        record.notes.append(Note(3, site, 1, "closed"))
    record.notes.append(Note(300, 0, 1, "stranded", text="if the others have finished, start one of them again"))
    record.notes.append(Note(301, 0, 1, "pooled", result=result, counted=False, **total))
    falsify(record, "final", {"time": 301}, site=0)
    falsify(record, "end", {"time": 301}, site=0)
    record.notes.sort(key=lambda note: note.time)
    return record


@pytest.mark.parametrize("topology", ["peers", "ring"])
@pytest.mark.parametrize(
    ("rule", "kind", "fields", "changes"),
    [
        ("a late site lacks the final model", "final", {}, {"model": model_of(2)}),
        ("a late site lacks a stored result", "pooled", {"round": AFTER}, {"kind": "refused"}),
        ("a late site lacks a stored result", "pooled", {"round": AFTER}, {"result": result_of(AFTER, [1, 0, 0, 0])}),
        ("a late site is not told to start another script again", "stranded", {}, {"text": "it waits for site-1"}),
        ("waits although others could help", "stranded", {}, {"time": 2}),
    ],
)
def test_a_late_site_gets_all_that_it_lacks(topology, rule, kind, fields, changes):
    record = late_record(topology)
    assert broken_rules(record) == []
    falsify(record, kind, changes, site=0, **fields)
    assert rule in broken_rules(record)


def test_a_late_site_of_gossip_makes_no_round_alone():
    record = late_record("ring")
    model = model_of(ROUNDS)
    model[2] = [1, 0, 0, 0]
    falsify(record, "mean", {"time": 100, "model": model, "contributors": {0}}, site=0, round=2)
    assert "a round alone after the others have finished" in broken_rules(record)


@pytest.mark.parametrize(("runs", "rules"), [(1, []), (2, ["long idle wait"])])
def test_a_server_that_stays_needs_no_operator(runs, rules):
    record = late_record("star-runs")
    record.notes.remove(*record.of("stranded"))
    record.plan.runs = runs
    assert broken_rules(record) == rules


@pytest.mark.parametrize(
    ("node", "started", "text", "rules"),
    [
        (-1, 0, os.strerror(errno.ENOSPC), ["a server stops"]),
        (-1, 1.5, os.strerror(errno.ENOSPC), []),
        (0, 0, os.strerror(errno.ENOSPC), []),
        (0, 0, "the link is closed", ["error under a single fault"]),
    ],
)
def test_a_full_disk_stops_no_running_server_and_a_site_only_with_the_reason(node, started, text, rules):
    record = true_record()
    record.plan.faults = [Fault("disk", (node,), 1, 3)]
    record.notes += [Note(started, -1, 1, "serves"), Note(2, node, 1, "error", text=text)]
    assert broken_rules(record) == rules


@pytest.mark.parametrize(
    ("algorithm", "parameters", "without_state"),
    [("fedavgm", [0, 1.9, 4.61, 8.049], 6.51), ("fedopt", [0, 0.099, 0.2327, 0.389], 0.3317)],
)
def test_a_server_that_forgets_its_state_is_noticed(algorithm, parameters, without_state):
    """Each training adds 1 to the parameter."""
    record = true_record(algorithm)
    for note in record.of("trained", "mean", "final"):
        is_trained = note.kind == "trained"
        note.parameter = parameters[note.round] + 1 if is_trained else parameters[rounds_in(note.model)]
    assert broken_rules(record) == []
    falsify(record, "final", {"parameter": without_state})
    assert broken_rules(record) == ["wrong step of the server"]
