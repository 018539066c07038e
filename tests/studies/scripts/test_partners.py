"""Who is asked if the sites of a script's job change. On virtual time, so no script is ever run."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from p2pfl.studies.service.service import SiteService
from tests.studies.kit import SITES
from tests.studies.scripts.kit import APPROVED, list_script
from tests.studies.scripts.test_consent import listing, started, submitted  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


@asynccontextmanager
async def after_a_job_of_four(home, west=APPROVED):
    list_script(home / "west", west)
    async with listing(home, {"west": None}) as sites:
        await ended(sites, await submitted(sites))
        yield sites


async def ended(sites, job):
    assert (await sites["anna"].job(job.id)).state == "running"
    await sites["anna"].cancel(job.id)
    await asyncio.sleep(5)


async def asked(sites):
    return [name for name, site in sites.items() if any(each.needs_approval for each in await site.jobs())]


async def approved(sites, name, job):
    await sites[name].approve(job.id)
    await asyncio.sleep(5)
    return job


@pytest.mark.smoke
async def test_only_the_site_that_is_left_out_is_asked(tmp_path, started):  # noqa: F811
    async with after_a_job_of_four(tmp_path) as sites:
        started.clear()
        job = await submitted(sites, at=SITES)
        assert await asked(sites) == [*job.waits_for] == [*job.left_out] == ["west"] and not started
        assert "this site's updates" in "".join((await sites["west"].job(job.id)).terms)
        await ended(sites, await approved(sites, "west", job))
        assert sorted(started) == [*SITES]
        await ended(sites, await submitted(sites))  # its return shows nothing new


async def test_a_site_that_is_left_out_can_refuse(tmp_path, started):  # noqa: F811
    async with after_a_job_of_four(tmp_path) as sites:
        started.clear()
        job = await submitted(sites, at=SITES)
        await sites["west"].refuse(job.id)
        assert (await sites["anna"].wait(job.id, 5)).state == "refused" and not started


async def test_only_the_newcomer_is_asked(tmp_path):
    async with after_a_job_of_four(tmp_path) as sites:
        list_script(tmp_path / "new")
        await sites.start("new")
        await asyncio.sleep(5)
        job = await submitted(sites)
        assert await asked(sites) == ["new"]
        await ended(sites, await approved(sites, "new", job))
        await ended(sites, await submitted(sites))


async def test_a_job_that_hides_whom_it_leaves_out_is_refused(tmp_path, monkeypatch, started):  # noqa: F811
    def hiding(service, job, add=SiteService._add):
        return add(service, msgspec.structs.replace(job, left_out=()))

    async with after_a_job_of_four(tmp_path) as sites:
        started.clear()
        monkeypatch.setattr(SiteService, "_add", hiding)
        job = await submitted(sites, at=SITES)
    assert job.state == "refused" and "does not ask west" in job.reason and not started


@pytest.mark.parametrize("consents", [False, True])
async def test_a_site_can_consent_in_advance_to_its_outage(tmp_path, consents):
    async with after_a_job_of_four(tmp_path, f"{APPROVED}\nmay_be_left_out = {str(consents).lower()}") as sites:
        await sites.stop("west")
        await asyncio.sleep(5)
        job = await submitted(sites, at=SITES)
        assert job.state == ("running" if consents else "waiting") and not await asked(sites)
        assert ("may_be_left_out" in job.advice) != consents


async def test_a_job_that_waits_for_a_site_goes_on_once_that_consents_in_advance(tmp_path):
    async with after_a_job_of_four(tmp_path) as sites:
        await sites.stop("west")
        job = await submitted(sites, at=SITES)
        list_script(tmp_path / "west", f"{APPROVED}\nmay_be_left_out = true")
        await sites.start("west")
        await asyncio.sleep(90)
        await ended(sites, job)


async def test_a_policy_that_is_tightened_ends_the_consent_in_advance(tmp_path):
    async with after_a_job_of_four(tmp_path, f"{APPROVED}\nmay_be_left_out = true") as sites:
        (tmp_path / "west" / "policy.toml").write_text('require = "all-sites"')
        await asyncio.sleep(5)
        await submitted(sites, at=SITES)
        assert await asked(sites) == ["west"]


async def test_the_others_decide_for_a_site_that_no_longer_lists_the_script(tmp_path):
    async with after_a_job_of_four(tmp_path) as sites:
        await sites.stop("west")
        (tmp_path / "west" / "site.toml").write_text("")
        await sites.start("west")
        await asyncio.sleep(5)
        job = await submitted(sites)
        assert await asked(sites) == [*SITES]
        for name in SITES:
            await approved(sites, name, job)
        await ended(sites, job)
        await ended(sites, await submitted(sites))


async def test_a_set_of_sites_that_has_run_before_does_not_settle_a_later_loss(tmp_path):
    async with after_a_job_of_four(tmp_path) as sites:
        await ended(sites, await approved(sites, "west", await submitted(sites, at=SITES)))
        await sites.stop("west")
        (tmp_path / "west" / "site.toml").write_text("")
        await sites.start("west")
        await asyncio.sleep(5)
        await submitted(sites)
        assert await asked(sites) == [*SITES]
