"""The page on which a site's user reads the terms of a job, and approves or refuses it.

It has no script, and only the list reloads, so a button never changes under the pointer. Its token lasts as long as
the service, and is in the link: a cookie would also go to the ports of other users.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from html import escape
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec
from aiohttp import hdrs, web

from p2pfl.app.status.html_page import document
from p2pfl.app.status.page import common_style, source_hash
from p2pfl.app.status.routes import PAGE_HEADERS, is_from_own_user
from p2pfl.app.status.token_file import new_token
from p2pfl.errors import P2pflError
from p2pfl.link.address import Address
from p2pfl.link.web.pages import PagePort, Pages, refusal
from p2pfl.studies.jobs import JobView, local_time
from p2pfl.studies.service import SiteService
from p2pfl.text import one_line

__all__ = ["approval_page"]

_LISTED = 200  # of the jobs that need no decision
_STYLE = """
h2, form, details { margin-top: 28px; } a { color: var(--now); } tr > :nth-child(n) { text-align: left; }
td:last-child { white-space: normal; } .urgent { color: var(--urgent); } ul { margin: 4px 0; padding-left: 20px; }
pre { margin: 4px 0; font: 13px/1.5 ui-monospace, "Liberation Mono", monospace; white-space: pre-wrap; }
button { margin-right: 12px; padding: 8px 28px; font: inherit; cursor: pointer; }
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
            return self._list(await self.service.jobs())
        try:
            job = await self.service.job(request.query["job"])
        except P2pflError as error:
            return refusal(HTTPStatus.NOT_FOUND, PAGE_HEADERS, str(error))
        decide = {"approve": self.service.approve, "refuse": self.service.refuse}.get(request.query.get("do", ""))
        if request.method != hdrs.METH_POST or decide is None:
            return self._job(job)
        if request.query.get("seen") != _seen(job):
            return self._job(job, "The job has changed since you opened it; read it again.")
        try:
            await decide(job.id)
        except P2pflError as error:
            return self._job(await self.service.job(job.id), str(error))
        return web.Response(status=HTTPStatus.SEE_OTHER, headers={hdrs.LOCATION: self.path()})

    def _list(self, jobs: list[JobView]) -> web.Response:
        held, others = [job for job in jobs if job.needs_approval], [job for job in jobs if not job.needs_approval]
        head = "".join(f"<th>{name}</th>" for name in ("job", "submitted", "by", "method", "data", "state"))
        rows = ""
        for job in (*held, *others[::-1][:_LISTED]):
            cells = "".join(_tag("td", each) for each in (local_time(job.created), job.submitter, job.method, job.data))
            link = f'<a href="{escape(self.path(job=job.id))}">{escape(job.id[:8])}</a>'
            rows += f"<tr><th>{link}</th>{cells}{_tag('td', job.standing, urgent=job.needs_approval)}</tr>"
        table = f'<div class="wide"><table><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div>'
        sentence = f"{len(held) or 'No'} {'jobs wait' if len(held) > 1 else 'job waits'} for you"
        older = " `p2pfl jobs` has the older ones." * (len(others) > _LISTED)
        response = _response(sentence, f"Open a job to read its terms.{older}" * bool(jobs), table * bool(jobs))
        response.headers["Refresh"] = "10"
        return response

    def _job(self, job: JobView, problem: str = "") -> web.Response:
        main = f'<p><a href="{escape(self.path())}">All jobs</a></p>{_tag("p", problem, urgent=True)}'
        main += _items("The question", job.question())
        main += _items("Why it waits for you" if job.needs_approval else "Objections of this site", job.objections)
        main += _items("Sites", (f"{site} {job.waits_for.get(site, '')}" for site in job.sites))
        main += f"<h2>Terms</h2>{_lines(job.terms)}" * bool(job.terms)
        course = msgspec.json.format(msgspec.json.encode(job.course)).decode().split("\n")
        main += f"<details><summary>The whole course</summary>{_lines(course)}</details>"
        if job.needs_approval:
            paths = {do: escape(self.path(job=job.id, do=do, seen=_seen(job))) for do in ("approve", "refuse")}
            buttons = "".join(f'<button id="{do}" formaction="{to}">{do.title()}</button>' for do, to in paths.items())
            main += f'<form method="post">{buttons}</form>'
        detail = f"Job {job.id[:8]}: {job.standing}." + f" It expires at {local_time(job.expires)}." * (
            not job.is_final
        )
        return _response(f"{job.submitter} asks for {job.method} on {job.data}", detail, main)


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
