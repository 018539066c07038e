"""The course of a job that names a script. It has the form of a course, so that it is listed like any other job."""

import shlex
from collections.abc import Mapping, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, require
from p2pfl.studies.jobs.jobs import DataOffer, SiteView, StudyJob
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.text import joined

__all__ = ["SCRIPT", "ScriptRequest", "is_script", "offered_name", "script_sites"]

SCRIPT = "script"
"""The value of `course.name` in such a job."""
_MOST_CHARACTERS = 4000  # of all arguments, which a person must be able to read
_JobId = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]  # a script may get it as a part of a path


class ScriptRequest(Struct, frozen=True, omit_defaults=True, tag_field="name", tag=SCRIPT):
    """The table [course] of such a job. The job's `data` is the `offered_name`."""

    arguments: Annotated[str, Meta(max_length=_MOST_CHARACTERS)]
    """The submitter's words, quoted as for a shell. No shell ever reads them."""
    digests: tuple[Annotated[str, Meta(pattern="^[0-9a-f]{64}$")], ...]
    """The digest of each site's own project, by seat."""
    names: tuple[Annotated[str, Meta(max_length=100)], ...]
    """The sites by seat, for the scripts' logs. No decision depends on them."""
    continues: Annotated[tuple[_JobId, ...], Meta(max_length=1000)] = ()
    """The ids of the stopped jobs whose run this one continues, the first one first."""

    @classmethod
    def of(cls, words: Sequence[str], offers: Mapping[str, DataOffer], names: Sequence[str]) -> ScriptRequest:
        """The request for the sites with these offers. Raises ConfigError."""
        arguments = shlex.join(words)
        require(
            len(arguments) <= _MOST_CHARACTERS, f"the arguments have over {_MOST_CHARACTERS} characters; give fewer"
        )
        return cls(arguments, tuple(each.digest for each in offers.values()), tuple(names))

    @staticmethod
    def read(job: StudyJob) -> ScriptRequest:
        """The request in a peer's job. Raises ConfigError."""
        try:
            request = msgspec.convert(job.tables, _Tables).course
            shlex.split(request.arguments)
        except ValueError as error:
            raise ConfigError(f"the job cannot be read ({error}); submit it again") from error
        is_whole = len(request.digests) == len(request.names) == len(job.sites)
        require(is_whole and not job.study, "the job does not have the form of one for a script; submit it again")
        return request

    def first_job(self, job_id: str) -> str:
        """The id of the job that has begun the run, given that of the job with this request."""
        return self.continues[0] if self.continues else job_id

    @property
    def words(self) -> list[str]:
        return shlex.split(self.arguments)

    @property
    def course(self) -> str:
        """See StudyJob."""
        return msgspec.json.encode(_Tables(self)).decode()

    def difference(self, names: Sequence[str]) -> str:
        """A sentence if the sites have different scripts; otherwise empty. `names`: this member's own for them."""
        holders: dict[str, list[str]] = {}
        for name, digest in zip(names, self.digests, strict=True):
            holders.setdefault(digest, []).append(name)
        if len(holders) == 1:
            return ""
        versions = "; ".join(f"{digest[:12]} at {joined(sites, most=5)}" for digest, sites in holders.items())
        cure = "`p2pfl sites --files SCRIPT` at each site shows which file differs"
        return f"The sites have different code ({versions}). If they should not, {cure}."


class _Tables(Struct, frozen=True):
    course: ScriptRequest


def is_script(tables: Mapping[str, Any]) -> bool:
    """Whether the course of a job stands for a script."""
    return CourseShape(tables).algorithm == SCRIPT


def offered_name(script: str) -> str:
    """The name under which sites offer a script. That of a data set has no dot, so the two never meet."""
    return f"{script.removesuffix('.py')}.py"


def script_sites(views: Sequence[SiteView], name: str, at: Sequence[str]) -> dict[str, DataOffer]:
    """The offers of the sites that a job names in `at`, or of all, by seat. Raises ConfigError.

    The submitter comes last, as in any job.
    """
    script = name.removesuffix(".py")
    views = sorted(views, key=lambda view: view.is_own)
    offers = {view.id: offer for view in views for offer in view.offers if offer.name == name}
    require(bool(offers), f"no site offers the script {script}; `p2pfl sites` shows those that they list")
    known = {word: view.id for view in views for word in (view.name, view.id)}
    for site in at:
        require(site in known, f"{site!r} is no member; `p2pfl sites` lists them")
        require(
            known[site] in offers,
            f"{site} does not offer the script {script}; it needs [scripts.{script}] in its site.toml",
        )
    if at:
        chosen = {known[site] for site in at}
        offers = {site: offer for site, offer in offers.items() if site in chosen}
    require(
        FEWEST_MASKED <= len(offers) <= MOST_MEMBERS,
        f"{len(offers)} sites would run the script {script}, but secure aggregation takes {FEWEST_MASKED} to "
        f"{MOST_MEMBERS}; `p2pfl sites` shows which list it in their site.toml",
    )
    return offers
