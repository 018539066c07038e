"""Each thing that the folders of `kept_program.py` keep takes effect when their runs go on."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl import Identity, PolicyError, load_run
from p2pfl.sums.absences.left_out import read_left_out
from tests.releases.kit import RELEASES, TWELFTH, p2pfl, unpacked
from tests.releases.stored_programs import stored_program
from tests.studies.scripts.test_lost_partners import ALL, A, B, C, D, jobs_of_four
from tests.studies.scripts.test_partners import asked

pytestmark = pytest.mark.slow


@pytest.fixture(params=RELEASES[RELEASES.index(TWELFTH) :], ids=lambda release: release.name)
def program(request, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("kept", tmp_path, request.param))
    return SimpleNamespace(**stored_program("kept_program.py"))


# A mean adds 1.5 with four sites, and 1 without site 3. Among peers, the others do not wait for that site.
@pytest.mark.parametrize(("run", "best", "last"), [("peers", 3, 7), ("star", 2, 6)])
async def test_the_kept_round_is_the_result(program, run, best, last):
    assert load_run(f"{run}/0")["w"][0] == pytest.approx(best)
    assert (await program.start(run).outcomes())[:3] == pytest.approx([best] * 3)
    assert load_run(f"{run}/0", round=6)["w"][0] == pytest.approx(last)


async def test_a_spoilt_mean_still_stops_all_sites_and_is_not_the_result(program):
    assert [load_run(f"spoilt/{node}")["w"][0] for node in range(4)] == pytest.approx([2] * 4)
    hosts = program.start("spoilt")
    server = hosts.tasks.pop(3)  # it waits for sites that accept the stop
    assert [error.rules for error in await hosts.outcomes()] == [("mixed_masks",)] * 3
    server.cancel()
    await asyncio.wait([server])


def test_a_late_site_can_be_left_out_by_its_name(program):
    assert p2pfl("leave-out", "late/0", "host3") == 0
    assert read_left_out(Path("late/0")) == {Identity.load_or_create(Path("late/3/identity.key")).peer_id}


def test_a_site_still_knows_who_has_left_it_out(program, capsys):
    assert p2pfl("status", "peers/3", "--json") == 0
    assert "host0, host1 and host2 left this site out" in capsys.readouterr().out


@pytest.mark.parametrize("kind", ["Outside", "Draws"])
async def test_a_training_goes_on_as_a_plain_loop_does(program, kind):
    training = getattr(program, kind)
    trained = await program.alone(training)
    plain = training()
    for _ in range(6):
        plain.step()
    assert trained == pytest.approx(plain.result(), abs=1e-5)


async def test_a_rate_that_is_back_at_its_beginning_stops_the_site(program):
    error = await program.alone(program.Counter)
    assert isinstance(error, PolicyError) and error.rules == ("unsaved_state",)


@pytest.mark.sockets
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:.*does not have many workers", "ignore:Checkpoint direc")
@pytest.mark.parametrize("trainer", ["lightning", "transformers"])
def test_a_trainer_has_its_patience_and_its_best_score_back(program, trainer):
    assert program.fit(getattr(program, trainer)) == [4]  # the third round in a row that is worse than the second
    assert load_run(trainer)["level"].item() == pytest.approx(1 - 0.8**2)


async def test_a_job_that_loses_another_site_than_the_stored_one_waits(program, tmp_path, monkeypatch):
    async with jobs_of_four(tmp_path / "jobs", monkeypatch) as jobs:
        assert await jobs.run(lost=(D, 1)) == [{*ALL}]


async def test_a_job_without_a_site_asks_those_that_the_stored_loss_would_isolate(program, tmp_path, monkeypatch):
    async with jobs_of_four(tmp_path / "jobs", monkeypatch) as jobs:
        assert not await jobs.run(at=(A, B, C))
        assert await asked(jobs.sites) == [A, B]
