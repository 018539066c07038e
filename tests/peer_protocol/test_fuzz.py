"""A few seeds of the fuzzer."""

import pytest

from tests.peer_protocol.fuzz import endless
from tests.peer_protocol.fuzz.absences import FAULTS, AbsenceTrial, try_absences
from tests.peer_protocol.fuzz.changes import CHANGES, changes_of, try_changes
from tests.peer_protocol.fuzz.endless import EndlessTrial, try_endless
from tests.peer_protocol.fuzz.trial import try_seed
from tests.sweeps import SEEDS, sweep

pytestmark = pytest.mark.slow
IN_CI = (
    67,  # kills with endless patience, and no masks
    151,  # overlap, a long periodic evaluation, an unnamed periodic call, and a partition
    161,  # a member restarts within a sum that is lost, and keeps its update out of the next
    216,  # a policy, weight=0, 8 bits, and a member that leaves
    260,  # bare calls, a latecomer, a half-open link, and a restart of all
    272,  # rounds of six hours, a lost folder, a dead leader, and `gone`
    322,  # a member that becomes slower, a limited link, and a named periodic call with a key
    343,  # a lost mean with overlap, and a cancelled call
)
USUAL_CHANGES = (5, 12, 37, 124, 165)
USUAL_ABSENCES = (1, 15, 22, 24)
USUAL_ENDLESS = (0, 1, 2, 9)


@pytest.mark.parametrize("seed", sweep(dict.fromkeys([*IN_CI, *range(100), 367]), IN_CI))
async def test_each_mean_has_the_right_values_and_members_and_all_are_told_the_truth(seed, tmp_path):
    await try_seed(seed, tmp_path)


@pytest.mark.parametrize("seed", sweep(dict.fromkeys([*USUAL_CHANGES, *range(SEEDS)]), USUAL_CHANGES))
async def test_a_run_keeps_its_indexes_and_one_past_through_changes(seed, tmp_path):
    await try_changes(seed, tmp_path)


@pytest.mark.parametrize("seed", sweep(range(100), USUAL_ABSENCES))
async def test_no_sums_show_a_site_without_consent_and_the_run_ends_once_all_are_back(seed, tmp_path):
    await try_absences(seed, tmp_path)


@pytest.mark.parametrize("seed", sweep(range(100), USUAL_ENDLESS))
async def test_an_endless_loop_has_true_means_and_goes_on_after_any_faults(seed, tmp_path):
    await try_endless(seed, tmp_path)


async def test_the_usual_seeds_draw_every_fault_of_an_endless_loop(tmp_path):
    trials = [EndlessTrial(seed, tmp_path) for seed in USUAL_ENDLESS]
    assert {fault for trial in trials for fault in trial.faults} == set(endless.FAULTS)
    assert {trial.is_masked for trial in trials} == {True, False}


async def test_the_usual_seeds_draw_every_absence(tmp_path):
    trials = [AbsenceTrial(seed, tmp_path) for seed in USUAL_ABSENCES]
    assert {fault for trial in trials for fault in trial.faults} == set(FAULTS)
    assert any(not trial.consenting for trial in trials)
    assert any(trial.watcher is not None for trial in trials)


def test_the_usual_seeds_draw_every_change():
    assert {change for seed in USUAL_CHANGES for change in changes_of(seed)} == set(CHANGES)
