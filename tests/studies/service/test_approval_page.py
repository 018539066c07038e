"""The approval page of real services in Chromium, and whom it answers."""

import asyncio
import html
import json
import re
from types import SimpleNamespace

import pytest
from aiohttp import ClientSession
from msgspec.structs import replace
from yarl import URL

from p2pfl.errors import ConfigError
from p2pfl.host.monitoring import routes
from p2pfl.studies.consent.study_terms import study_terms
from p2pfl.studies.jobs.jobs import MAX_PURPOSE, JobView, LoggedQuestion, StudyProposal, StudyView
from p2pfl.studies.service.approval_page import approval_page
from tests.course.status.browser import Browser
from tests.studies.kit import SERVICE, SITES, Processes

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
MARKUP = "</pre><img src=x><script>document.title=1</script>"


@pytest.mark.preloaded(*SERVICE)
def test_a_person_refuses_one_job_and_approves_another(tmp_path):
    tables = {"course": {"name": "glm", "by_site": True}, "data": {"label": "ill"}}
    odd = tables | {"data": {"label": "ill", "where": f"sex != '{MARKUP}'"}}
    with Browser() as browser, Processes(tmp_path) as sites:
        anna, north = sites["anna"], sites["north"]
        first, second = anna.submit(odd, "heart"), anna.submit(tables, "heart")
        sites.until(lambda: all(sites[name].job(job).needs_approval for name in SITES for job in (first, second)))
        browser.screen(360)
        browser.get(link := north.page())
        for job, button, left in ((first, "#refuse", "1 job waits"), (second, "#approve", "No job waits")):
            browser.click(f"a[href$='{job}']")
            browser.sees("li", "site_statistics")
            browser.sees("li", MARKUP if job == first else "label: ill")
            browser.sees("pre", north.job(job).terms[1])
            assert not browser.each("img, script") and browser.each("html", "it.scrollWidth") == [360]
            browser.click(button)
            browser.sees("h1", left)
        for name in ("east", "south"):
            sites[name].approve(second)
        assert [anna.wait(job, 60).state for job in (first, second)] == ["refused", "done"] and not browser.errors()
        assert {each["site"] for each in json.loads(anna.result(second))["by_site"][0]["sites"]} == set(SITES)
    log = (tmp_path / "north" / "log.txt").read_text()
    assert "p2pfl jobs page" in log and URL(link).query["token"] not in log


def one_held_job():
    """Stands in for a service. All texts of its job are markup."""
    view = JobView(
        id="ab" * 32, state="waiting", created=1e300, expires=0, needs_approval=True,
        **dict.fromkeys(("method", "data", "submitter"), MARKUP),
        **dict.fromkeys(("sites", "objections", "terms"), (MARKUP,)),
        waits_for={MARKUP: MARKUP}, course={"course": {MARKUP: MARKUP}},
    )  # fmt: skip

    async def jobs():
        return [service.view, replace(view, needs_approval=False, reason=MARKUP)]

    async def job(_):
        return service.view

    async def approve(job_id):
        service.approved.append(job_id)

    async def refuse(_):
        raise ConfigError(f"too late {MARKUP}")

    async def sites():
        return []

    calls = {"sites": sites, "jobs": jobs, "job": job, "approve": approve, "refuse": refuse}
    service = SimpleNamespace(view=view, approved=[], calls={}, **calls)
    return service


async def buttons(session, link):
    text = await (await session.get(f"{link}&job=ab")).text()
    return [URL(link).join(URL(html.unescape(path))) for path in re.findall('formaction="(.*?)"', text)]


async def test_only_the_user_decides_and_only_on_what_the_page_has_shown(monkeypatch):
    async with approval_page(service := one_held_job()) as link, ClientSession() as session:
        approve, _ = await buttons(session, link)
        assert approve.host == "127.0.0.1"

        async def statuses(url, headers=None):
            return {(await session.request(method, url, headers=headers)).status for method in ("GET", "POST")}

        for token in ("", "wröng"):
            assert await statuses(approve.update_query(token=token)) == {403}
        for headers in ({"Host": "site.example"}, {"Origin": "http://127.0.0.1:1"}, {"X-Forwarded-For": "192.0.2.1"}):
            assert await statuses(approve, headers) == {403}
        assert (await session.post(approve, headers={"Sec-Fetch-Site": "same-site"})).status == 403
        with monkeypatch.context() as other_user:
            other_user.setattr(routes, "tells_users", lambda: True)
            other_user.setattr(routes, "is_own_user", lambda *_: False)
            assert await statuses(approve) == {403}
        await session.get(approve)
        service.view = replace(service.view, objections=("a new one",))
        assert "a new one" in await (await session.post(approve)).text() and not service.approved
        await session.post((await buttons(session, link))[0])
        assert service.approved == [service.view.id]


async def test_all_texts_of_a_job_stay_text():
    async with approval_page(one_held_job()) as link, ClientSession() as session:
        _, refuse = await buttons(session, link)
        for response in (await session.get(link), await session.post(refuse)):
            text = await response.text()
            assert html.escape(MARKUP) in text and "<img" not in text
            assert "frame-ancestors 'none'" in response.headers["Content-Security-Policy"]
        assert "too late" in text


def study_view(columns, **more):
    purpose = ("Does the drug prolong the lives of adults? " * 7)[:MAX_PURPOSE]
    proposal = StudyProposal("heart", SITES, "anna", purpose, ("age",), ("glm",), 0, 0)
    federation = SimpleNamespace(name_of=str, signer=SimpleNamespace(peer_id="north"), invited=())
    names = tuple(f"a_measurement_{number}" for number in range(columns))
    view = JobView(
        id="ab" * 16, state="waiting", method="study", data="heart", submitter="anna", sites=SITES, created=0,
        expires=2e9, needs_approval=True, terms=study_terms(proposal, federation, 10),
        study=StudyView(purpose, names, ("glm", "cox", "kaplan-meier", "statistics")),
    )  # fmt: skip
    return replace(view, **more)


async def test_a_study_is_approved_on_one_screen_and_ended_by_a_button():
    service = one_held_job()

    def look(link):
        with Browser() as browser:
            browser.screen(1280, 720)
            for columns in (14, 300):
                service.view = study_view(columns)
                browser.get(f"{link}&job=ab")
                browser.sees("dd", f"a_measurement_{columns - 1}")
                for words in ("trust in anna", "small counts", "own totals"):
                    browser.sees("li", words)
                assert browser.each("html", "it.scrollHeight <= 720 && it.scrollWidth <= 1280") == [True]
            browser.click("#approve")
            browser.until(lambda: service.approved)
            log = (LoggedQuestion("cd" * 16, 0, MARKUP, (MARKUP,), 3),)
            hostile = StudyView(MARKUP, (MARKUP,), (MARKUP,), log)
            service.view = study_view(1, state="running", needs_approval=False, study=hostile, sites=(MARKUP,))
            browser.get(f"{link}&job=ab")
            browser.sees("li", f"3 persons: job cdcdcdcd ({MARKUP})")
            assert not browser.each("img, script, #approve") and not browser.errors()
            browser.click("#cancel")
            browser.until(lambda: ended)

    async def cancel(job_id):
        ended.append(job_id)

    ended, service.cancel = [], cancel
    async with approval_page(service) as link:
        await asyncio.to_thread(look, link)
