"""No combination of the sums that a script's jobs really had isolates a site that was not asked."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.masked_runs import masked_runs
from p2pfl.sums.absences.left_out import OWN, store_left_out
from tests.studies.scripts.in_process import run_scripts_as_tasks
from tests.studies.scripts.kit import APPROVED, list_script
from tests.studies.scripts.test_consent import listing, submitted
from tests.studies.scripts.test_partners import approved, asked

pytestmark = pytest.mark.slow
A, B, C, D = ALL = ("east", "north", "south", "west")
CONSENTS = f"{APPROVED}\nmay_be_left_out = true"


def isolated(lists):
    """Those of A and B whose value lies in the span of the sums and of one other site's own value."""
    unit = dict(zip(ALL, np.eye(len(ALL)), strict=True))
    sums = [sum(unit[name] for name in each) for each in lists]
    rank = np.linalg.matrix_rank
    pairs = ((site, reader) for site in (A, B) for reader in ALL if reader != site)
    return {site for site, reader in pairs if rank([*sums, unit[reader], unit[site]]) == rank([*sums, unit[reader]])}


class Jobs:
    """Each site adds a vector that marks it, so a mean shows which sites were in its sum."""

    def __init__(self):
        self.sites = None
        self.lists = []
        self.lost = None  # the site, and the round from which it is gone
        self.last = None

    async def script(self, name):
        lost = self.lost
        model = {"w": np.zeros(len(ALL), np.float32)}
        async with p2pfl.Group() as group:
            async for round in group.rounds(model, 3):
                if lost == (name, round.number):
                    break
                model["w"][:] = [name == each for each in ALL]
                await round.average()
                if name == A:
                    self.lists.append({each for each, share in zip(ALL, model["w"], strict=True) if share > 0.1})

    async def run(self, lost=None, **options):
        """Stop the last job, and give another one time for all its rounds. Returns the lists of its sums."""
        if self.last is not None:
            await self.sites["anna"].cancel(self.last.id)
            await asyncio.sleep(5)
        self.lost = lost
        before = len(self.lists)
        self.last = await submitted(self.sites, **options)
        await asyncio.sleep(40)
        return self.lists[before:]


@asynccontextmanager
async def jobs_of_four(home, monkeypatch):
    jobs = Jobs()
    run_scripts_as_tasks(monkeypatch, jobs.script)
    list_script(home / D, CONSENTS)
    async with listing(home, {D: None}, **{C: CONSENTS}) as jobs.sites:
        yield jobs


@pytest.mark.parametrize("lost_in", [1, 0])
async def test_a_second_job_that_loses_another_site_waits_for_consent(tmp_path, monkeypatch, caplog, lost_in):
    caplog.set_level("INFO", "p2pfl.events")
    async with jobs_of_four(tmp_path, monkeypatch) as jobs:
        assert await jobs.run(lost=(C, 1)) == [{*ALL}, {A, B, D}, {A, B, D}]
        await jobs.run(lost=(D, lost_in))
        assert not isolated(jobs.lists)
        assert f"let {A} and {B} consent" in caplog.text
        for name in (A, B):
            folder = Path((await jobs.sites[name].job(jobs.last.id)).folder)
            (run,) = masked_runs(folder, None)
            store_left_out(run.home, OWN)
        await asyncio.sleep(20)
        assert jobs.lists[-1] == {A, B, C} and isolated(jobs.lists) == {A, B}


async def test_a_job_without_a_site_asks_those_that_an_earlier_loss_would_isolate(tmp_path, monkeypatch):
    async with jobs_of_four(tmp_path, monkeypatch) as jobs:
        await jobs.run(lost=(C, 1))
        assert not await jobs.run(at=(A, B, C))
        assert await asked(jobs.sites) == [A, B]
        for name in (A, B):
            await approved(jobs.sites, name, jobs.last)
        await asyncio.sleep(20)
        assert jobs.lists[-3:] == [{A, B, C}] * 3
        assert await jobs.run() == [{*ALL}] * 3  # a job that loses nobody needs no further consent


async def test_a_loss_counts_against_the_sites_of_an_earlier_job(tmp_path, monkeypatch):
    async with jobs_of_four(tmp_path, monkeypatch) as jobs:
        assert await jobs.run(at=(A, B, D)) == [{A, B, D}] * 3
        assert await jobs.run(lost=(C, 1)) == [{*ALL}, {A, B, D}, {A, B, D}]  # the same loss shows nothing new
        assert await jobs.run(lost=(D, 1)) == [{*ALL}]
