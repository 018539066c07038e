"""The page on which a site's user reads the terms of a study or a job, and approves or refuses it.

It has no script, and only the list reloads, so a button never changes under the pointer. Its token lasts as long as
the service, and is in the link: a cookie would also go to the ports of other users.
"""

import hashlib
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from html import escape
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec
from aiohttp import hdrs, web

from p2pfl.course.status.html_page import document
from p2pfl.errors import P2pflError
from p2pfl.host.monitoring.page import common_style, source_hash
from p2pfl.host.monitoring.routes import PAGE_HEADERS, is_from_own_user
from p2pfl.host.token_file import new_token
from p2pfl.link.address import Address
from p2pfl.link.web.pages import PagePort, Pages, refusal
from p2pfl.studies.jobs.jobs import JobView, LoggedQuestion, SiteView, StudyView, local_time
from p2pfl.studies.service.service import SiteService
from p2pfl.text import one_line

__all__ = ["approval_page"]

_LISTED = 200  # of the jobs that need no decision
_NAMES_IN_SIGHT = 350  # characters
_STYLE = """
h2, form, details { margin-top: 28px; } a { color: var(--now); } tr > :nth-child(n) { text-align: left; }
td:last-child { white-space: normal; } .urgent { color: var(--urgent); } ul { margin: 4px 0; padding-left: 20px; }
pre { margin: 4px 0; font: 13px/1.5 ui-monospace, "Liberation Mono", monospace; white-space: pre-wrap; }
button { margin-right: 12px; padding: 8px 28px; font: inherit; cursor: pointer; }
body:has(dl) h1 { margin-top: 12px; font-size: 24px; } body:has(dl) :is(h2, form) { margin-top: 12px; }
dl { display: grid; grid-template-columns: max-content 1fr; gap: 2px 20px; margin: 10px 0 0; } dt { color: var(--dim); }
dd { margin: 0; } .names { max-height: 5.3em; overflow-y: auto; } form a { margin-left: 12px; }
"""


@asynccontextmanager
async def approval_page(service: SiteService) -> AsyncIterator[str]:
    """Serve the page during the block, and give its secret link. Raises ListenFailed."""
    page = _ApprovalPage(service, new_token())
    with closing(await PagePort.open(Address("127.0.0.1", 0), Pages(routes={"/": page.answer}))) as port:

        async def link() -> str:
            return port.address + page.path()

        service.calls["page"] = link
        yield await link()


@dataclass(frozen=True, slots=True)
class _ApprovalPage:
    service: SiteService
    token: str

    def path(self, **query: str) -> str:
        return f"/?{urlencode({'token': self.token, **query})}"

    async def answer(self, request: web.BaseRequest) -> web.Response:
        if not await is_from_own_user(request, self.token):
            reason = (
                "this page is only for the user who runs `p2pfl serve`; open the link that `p2pfl jobs page` prints"
            )
            return refusal(HTTPStatus.FORBIDDEN, PAGE_HEADERS, reason)
        if "job" not in request.query:
            return self._list(await self.service.jobs(), await self.service.sites())
        try:
            job = await self.service.job(request.query["job"])
        except P2pflError as error:
            return refusal(HTTPStatus.NOT_FOUND, PAGE_HEADERS, str(error))
        action = request.query.get("do", "")
        if request.method != hdrs.METH_POST or action not in ("approve", "refuse", "cancel"):
            return self._job(job)
        if action != "cancel" and request.query.get("seen") != _seen(job):
            return self._job(job, "The job has changed since you opened it; read it again.")
        try:
            await getattr(self.service, action)(job.id)
        except P2pflError as error:
            return self._job(await self.service.job(job.id), str(error))
        has_ended_study = job.study is not None and action != "approve"  # its page then says what still runs
        following = self.path(job=job.id) if has_ended_study else self.path()
        return web.Response(status=HTTPStatus.SEE_OTHER, headers={hdrs.LOCATION: following})

    def _list(self, jobs: list[JobView], sites: list[SiteView]) -> web.Response:
        held, others = [job for job in jobs if job.needs_approval], [job for job in jobs if not job.needs_approval]
        studies = [job for job in others if job.study and not job.is_final]  # they stay in sight, to be ended
        others = [job for job in others if not job.study or job.is_final]
        head = "".join(f"<th>{name}</th>" for name in ("job", "submitted", "by", "method", "data", "state"))
        rows = ""
        for job in (*held, *studies, *others[::-1][:_LISTED]):
            cells = "".join(_tag("td", each) for each in (local_time(job.created), job.submitter, job.method, job.data))
            link = f'<a href="{escape(self.path(job=job.id))}">{escape(job.id[:8])}</a>'
            rows += f"<tr><th>{link}</th>{cells}{_tag('td', job.standing, urgent=job.needs_approval)}</tr>"
        table = f'<div class="wide"><table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div>'
        offers = (f"{each.name}: {each.answers}" for site in sites if site.is_own for each in site.offers)
        main = table * bool(jobs) + _items("This site offers", offers)
        older = " `p2pfl jobs` has the older ones." * (len(others) > _LISTED)
        response = _response(_waiting(held), f"Open an entry to read its terms.{older}" * bool(jobs), main)
        response.headers["Refresh"] = "10"
        return response

    def _job(self, job: JobView, problem: str = "") -> web.Response:
        if job.study is not None:
            return self._study(job, job.study, problem)
        main = f'<p><a href="{escape(self.path())}">All jobs</a></p>{_tag("p", problem, urgent=True)}'
        main += _tag("p", job.advice) * bool(job.advice)
        main += _items("The question", job.question())
        main += _items("Why it waits for you" if job.needs_approval else "Objections of this site", job.objections)
        main += _items("Sites", (f"{site} {job.waits_for.get(site, '')}" for site in job.sites))
        main += f"<h2>Terms</h2>{_lines(job.terms)}" * bool(job.terms)
        course = msgspec.json.format(msgspec.json.encode(job.course)).decode().split("\n")
        main += f"<details><summary>The whole course</summary>{_lines(course)}</details>"
        if job.needs_approval:
            main += f'<form method="post">{self._buttons(job, approve="Approve", refuse="Refuse")}</form>'
        detail = f"Job {job.id[:8]}: {job.standing}." + f" It expires at {local_time(job.expires)}." * (
            not job.is_final
        )
        return _response(f"{job.submitter} asks for {job.method} on {job.data}", detail, main)

    def _study(self, job: JobView, study: StudyView, problem: str) -> web.Response:
        """All that a person needs to decide fits one screen: long lists of names scroll in their own boxes."""
        main = _tag("p", problem, urgent=True) + f"<dl><dt>Purpose</dt>{_tag('dd', study.purpose or 'not stated')}"
        for title, names in (("Columns", study.columns), ("Methods", study.methods), ("Partners", job.sites)):
            text = ", ".join(map(one_line, names))
            hint = "<br>scroll for all" * (len(text) > _NAMES_IN_SIGHT)  # many browsers hide the scroll bar
            main += f'<dt>{title} ({len(names):,}){hint}</dt><dd class="names" tabindex="0">{escape(text)}</dd>'
        main += f"<dt>Until</dt>{_tag('dd', local_time(job.expires))}</dl>"
        main += _items("If you approve" if job.needs_approval else "Terms", job.terms)
        main += _tag("p", job.advice) * bool(job.advice)
        buttons = ""
        if job.needs_approval:
            buttons = self._buttons(job, approve="Approve the study", refuse="Refuse")
        elif not job.is_final:
            buttons = self._buttons(job, cancel="End the study")
        main += f'<form method="post">{buttons}<a href="{escape(self.path())}">All jobs</a></form>'
        if not job.needs_approval:
            main += _items("Log of small differences", [each.line for each in study.log[::-1]] or ["none"])
            main += _findings(study.log[::-1])
        kind = "exact answers" if job.terms else "a study"
        detail = f"Study {job.id[:8]}: {job.standing}."
        return _response(f"{job.submitter} asks for {kind} on {job.data}", detail, main)

    def _buttons(self, job: JobView, **labels: str) -> str:
        paths = {do: escape(self.path(job=job.id, do=do, seen=_seen(job))) for do in labels}
        return "".join(f'<button id="{do}" formaction="{to}">{labels[do]}</button>' for do, to in paths.items())


def _waiting(held: list[JobView]) -> str:
    studies = sum(job.study is not None for job in held)
    counts = ((studies, "study", "studies"), (len(held) - studies, "job", "jobs"))
    what = " and ".join(f"{count} {one if count == 1 else several}" for count, one, several in counts if count)
    return f"{what or 'No job'} {'wait' if len(held) > 1 else 'waits'} for you"


def _findings(log: Iterable[LoggedQuestion]) -> str:
    lines = [line for each in log for line in (f"job {each.job[:8]}: {each.question}", *each.findings, "")]
    return f"<details><summary>The whole questions and findings</summary>{_lines(lines)}</details>" * bool(lines)


def _seen(job: JobView) -> str:
    """Binds a decision to what the person has read."""
    return hashlib.sha256(msgspec.json.encode((job.id, job.objections, job.terms))).hexdigest()


def _tag(tag: str, text: str, *, urgent: bool = False) -> str:
    return f"<{tag}{' class=urgent' * urgent}>{escape(one_line(text))}</{tag}>"


def _items(title: str, texts: Iterable[str]) -> str:
    items = "".join(_tag("li", text) for text in texts)
    return items and f"<h2>{title}</h2><ul>{items}</ul>"


def _lines(lines: Iterable[str]) -> str:
    return "<pre>" + escape("\n".join(map(one_line, lines))) + "</pre>"


def _response(sentence: str, detail: str, main: str) -> web.Response:
    headline = "Jobs at this site", one_line(sentence), one_line(detail)
    text = document("p2pfl", headline, main, "Keep the link to this page to yourself.", _STYLE)
    style = source_hash(common_style() + _STYLE)
    policy = f"default-src 'none'; style-src {style}; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"
    own = {"Content-Security-Policy": policy, "Referrer-Policy": "same-origin"}  # without one, a form has no origin
    return web.Response(text=text, content_type="text/html", headers=PAGE_HEADERS | own)
