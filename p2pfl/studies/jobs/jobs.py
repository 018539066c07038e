"""Offers, jobs and decisions as sites exchange them, and the views that a site's user gets of them."""

import hashlib
import textwrap
import time
from collections.abc import Iterator
from typing import Annotated, Any, Literal

import msgspec
import orjson
from msgspec import Meta, Struct

from p2pfl.course.shape import CourseShape
from p2pfl.crypto.signing import Signer
from p2pfl.errors import CourseError
from p2pfl.formats.courses import signed_course
from p2pfl.formats.studies import upgraded_job_text
from p2pfl.host.monitoring.words import counted, number

__all__ = [
    "EXPIRES_SECONDS", "FINAL", "MAX_PURPOSE", "DataOffer", "JobState", "JobView", "LeftOut", "LoggedQuestion",
    "PooledRound", "PublishedData", "SignedText", "SiteDecision", "SiteView", "StudyDecision", "StudyJob",
    "StudyProposal", "StudyView", "local_time", "question_of",
]  # fmt: skip

JobState = Literal["waiting", "running", "done", "refused", "failed", "cancelled", "expired", "aside"]
FINAL = ("done", "refused", "failed", "cancelled", "expired", "aside")
EXPIRES_SECONDS = 7 * 86400.0
MAX_PURPOSE = 300  # characters, so that the page for approving fits one screen
_QUESTION = {
    "course": ("formula", "by", "strata", "weight", "arguments"),
    "data": ("use", "label", "time", "where", "derive"),
}
_SHORT_QUESTION = 60  # characters
_Name = Annotated[str, Meta(max_length=100)]
_Time = Annotated[float, Meta(ge=0, le=1e11)]


class DataOffer(Struct, frozen=True):
    """A data set as other members see it. It has no counts."""

    name: _Name
    version: int
    columns: tuple[str, ...] = ()
    person: str = ""
    """The column that names the person of each row, if the site counts persons."""
    rules: tuple[str, ...] = ()
    epsilon_left: float | None = None
    """The limit for the epsilon of these data, less what is spent; None without a limit."""
    is_noise_only: bool = False
    digest: _Name = ""
    """Set if a script is offered in place of a data set: the SHA-256 of its file."""
    may_be_left_out: bool = False
    """The site's consent in advance; see ScriptRules. The site signs its offers, so this counts while it is away."""

    @property
    def answers(self) -> str:
        """The kind of answers that the site gives."""
        if self.epsilon_left is not None:
            return "answers with noise only, within a budget"
        return "answers with noise only, without a budget" if self.is_noise_only else "exact answers, based on trust"


class PublishedData(DataOffer, frozen=True):
    """The offer after `publish`, for the site's own user."""

    notes: tuple[str, ...] = ()
    """The changes, their effect on answers, and the cells that cannot be read. They never leave the site."""


class LeftOut(Struct, frozen=True):
    """A site that serves the data of a job, but is not in its sums. It has no counts."""

    site: _Name
    cause: Literal["not_chosen", "no_column", "few_rows", "few_values", "few_complete", "small_groups"]
    columns: Annotated[tuple[Annotated[str, Meta(max_length=1000)], ...], Meta(max_length=20_000)] = ()
    """The columns to blame."""


class StudyJob(Struct, frozen=True):
    """A course for named data at a fixed set of sites. The hash of its signed text is its id."""

    course: Annotated[str, Meta(max_length=200_000)]
    """The tables of the course with all defaults, as JSON."""
    data: _Name
    sites: Annotated[tuple[_Name, ...], Meta(min_length=1, max_length=200)]
    """Peer ids, by seat."""
    versions: tuple[int, ...]
    """The version of the data at each site."""
    submitter: _Name
    revision: int
    """The revision of the method."""
    created: _Time
    expires: _Time
    rare_cells: bool = False
    """Whether it asks a person at each site to allow sums over rare values."""
    study: _Name = ""
    """The id of the study that it belongs to, if any. Each site checks that it lies within that study."""
    left_out: Annotated[tuple[LeftOut, ...], Meta(max_length=200)] = ()
    """The other sites that serve these data. They get the job, but not its result."""
    replaces: _Name = ""
    """The id of the job for the same question from which a site has stood aside."""

    def __post_init__(self) -> None:
        orjson.dumps(self.tables)  # raises for a nesting that is too deep to be shown
        if not len(self.sites) == len(set(self.sites)) == len(self.versions):
            raise ValueError("a job has one version for each of its sites")
        if self.absent & {*self.sites}:
            raise ValueError("a job leaves out none of its own sites")

    @property
    def absent(self) -> set[str]:
        """The ids of the sites that it leaves out."""
        return {each.site for each in self.left_out}

    @property
    def leader(self) -> str:
        """The site that adds the sums, and signs the result."""
        return self.sites[0]

    @property
    def tables(self) -> dict[str, Any]:
        """The course as nested tables. Raises msgspec.DecodeError."""
        return signed_course(msgspec.json.decode(self.course, type=dict[str, Any]))


class StudyProposal(Struct, frozen=True):
    """The questions that a submitter wants to ask without an approval of each. The hash of its text is its id."""

    data: _Name
    sites: Annotated[tuple[_Name, ...], Meta(min_length=1, max_length=200)]
    """The peer ids of the partners. A question may use any of them."""
    submitter: _Name
    purpose: Annotated[str, Meta(max_length=MAX_PURPOSE)]
    """Empty if it is not stated. Such a study asks nobody until one of its questions would wait."""
    columns: Annotated[tuple[str, ...], Meta(min_length=1)]
    methods: Annotated[tuple[_Name, ...], Meta(min_length=1, max_length=50)]
    created: _Time
    expires: _Time


class SiteDecision(Struct, frozen=True):
    """A member's word on a job: yes, that it asks a person, or how it has ended."""

    job: str
    site: str
    answer: Literal[
        "yes", "asks", "consents", "finds_lone", "pauses", "resumes",
        "aside", "done", "refused", "failed", "cancelled", "expired",
    ]  # fmt: skip
    """`finds_lone`: the leader has found a category that too few sites have, so it awaits the consent of all."""
    reason: Annotated[str, Meta(max_length=2000)] = ""
    key: _Name = ""
    """With a yes to a training: the peer id of the site's child process."""
    result: _Name = ""
    """With `done`: the SHA-256 of the result."""
    needs: Annotated[tuple[_Name, ...], Meta(max_length=400)] = ()
    """With a yes: it holds once these sites have said `consents`, as the result can show their own totals."""
    aside: LeftOut | None = None
    """With `aside`, which ends the job so that the submitter asks the other sites: the reason."""
    wants_rare_cells: bool = False
    """With `failed`: whether the same question can succeed as a job with `rare_cells`."""
    time: _Time = 0.0
    """By the member's own clock. It is only shown."""


class StudyDecision(SiteDecision, frozen=True):
    """A member's word on a study. It is signed as a kind of its own, so that no yes to a job can pass for one."""


class SignedText(Struct, frozen=True):
    """A value as its author wrote it, so that its signature and its id do not depend on the encoder."""

    text: str
    author: str
    signature: str

    @classmethod
    def of(cls, value: Struct, signer: Signer) -> SignedText:
        """Sign a value."""
        text = msgspec.json.encode(value).decode()
        return cls(text, signer.peer_id, signer.sign(_statement(type(value), text)))

    @property
    def id(self) -> str:
        """The hash of the text."""
        return hashlib.sha256(self.text.encode()).hexdigest()[:32]

    def read[SignedT](self, kind: type[SignedT], signer: Signer | None = None) -> SignedT:
        """The value. With a signer, this checks the signature. Raises CourseError."""
        if signer is not None and not signer.verifies(self.author, _statement(kind, self.text), self.signature):
            raise CourseError(f"the signature of a {kind.__name__} is wrong")
        text = upgraded_job_text(self.text) if kind is StudyJob else self.text
        try:
            return msgspec.json.decode(text, type=kind)
        except (msgspec.DecodeError, RecursionError) as error:
            raise CourseError(f"a {kind.__name__} cannot be read ({error})") from error


def _statement(kind: type, text: str) -> bytes:
    return f"p2pfl studies v1\0{kind.__name__}\0{text}".encode()


class SiteView(Struct, frozen=True):
    """A member of the federation, with the data that it has offered last."""

    id: str
    name: str
    is_online: bool
    is_own: bool
    offers: tuple[DataOffer, ...] = ()


class LoggedQuestion(Struct, frozen=True):
    """An answer within a study that can show a few persons, together with other answers. It never leaves the site."""

    job: str
    time: float
    question: str
    findings: tuple[str, ...]
    persons: int
    """The fewest persons whom it can show; 0 if that is not known."""
    earlier: tuple[str, ...] = ()
    """The ids of the jobs that it differs from, the closest first, as far as they are recorded."""

    @property
    def line(self) -> str:
        """The entry in one short line, without its findings."""
        persons = counted(self.persons, "person") if self.persons else "not compared"
        earlier = f" with job {self.earlier[0][:8]}" if self.earlier else ""
        question = textwrap.shorten(self.question, _SHORT_QUESTION, placeholder=" ...")
        return f"{local_time(self.time)}, {persons}: job {self.job[:8]}{earlier} ({question})"


class PooledRound(Struct, frozen=True):
    """The numbers that the scripts of a job have pooled in one round, which counts from 1."""

    run: str
    round: int
    sites: int
    numbers: dict[str, float | None]

    @property
    def line(self) -> str:
        """The point for a person."""
        numbers = {name: value for name, value in self.numbers.items() if name != "round.average" and value is not None}
        values = "".join(f"  {name} {number(value)}" for name, value in numbers.items())
        return f"{self.run} round {self.round}, with {counted(self.sites, 'site')}{values}".lstrip()


class StudyView(Struct, frozen=True):
    """The parts of a study that a job lacks."""

    purpose: str
    columns: tuple[str, ...]
    methods: tuple[str, ...]
    log: tuple[LoggedQuestion, ...] = ()


class JobView(Struct, frozen=True, kw_only=True):
    """A job, or a study, as this site's user sees it. Members appear by name. Any text may come from a peer."""

    id: str
    state: JobState
    method: str
    data: str
    submitter: str
    sites: tuple[str, ...]
    created: float
    expires: float
    reason: str = ""
    """Why it has ended without a result."""
    left_out: dict[str, str] = {}
    """By site that serves these data: why it is not in the sums."""
    replaced_by: str = ""
    """If a site has stood aside: the id of the job that asks the other sites."""
    waits_for: dict[str, str] = {}
    """By site: why the job waits for it."""
    needs_approval: bool = False
    """Whether it waits for a person at this site."""
    objections: tuple[str, ...] = ()
    """Why this site asks a person, has refused or has failed. They never leave the site."""
    terms: tuple[str, ...] = ()
    """Lines that say what would leave this site, and who could read it."""
    course: dict[str, Any] = {}
    folder: str = ""
    study: StudyView | None = None
    """Set if this entry is a study. It is `running` while this site's approval holds."""
    wants_rare_cells: bool = False
    """Whether it has failed over rare values, which sites can allow if it is asked again."""
    advice: str = ""
    """Sentences for this member's user, such as the cure of a wait."""
    warnings: tuple[str, ...] = ()
    """Those of a script's run, in words that quote no data."""
    is_stopped: bool = False
    """Whether a script's job has ended early, and so gives its run so far, and can be continued."""

    @property
    def title(self) -> str:
        """Its kind, and the beginning of its id."""
        return f"{'study' if self.study else 'job'} {self.id[:8]}"

    @property
    def is_final(self) -> bool:
        """Whether the job has ended."""
        return self.state in FINAL

    @property
    def standing(self) -> str:
        """The state, with its reasons."""
        why = self.reason or "; ".join(f"{site} {why}" for site, why in self.waits_for.items())
        state = {"running": "approved", "cancelled": "ended"}.get(self.state, self.state) if self.study else self.state
        return "waits for you" if self.needs_approval else state + (why and f" ({why})")

    def question(self) -> Iterator[str]:
        """The settings that say what is asked."""
        if self.study is not None:
            yield f"purpose: {self.study.purpose or 'not stated'}"
        yield from question_of(self.course)


def question_of(course: dict[str, Any]) -> Iterator[str]:
    """The settings of a course that say what is asked."""
    given: dict[str, Any] = {}
    for name, keys in _QUESTION.items():
        if isinstance(table := course.get(name), dict):  # a refused course may have any shape
            given |= {"columns" if key == "use" else key: table[key] for key in keys if table.get(key)}
    if "formula" in given:  # it names them
        given.pop("columns", None)
        given.pop("label", None)
    elif not CourseShape(course).entry.has_label:
        given.pop("label", None)
        given.setdefault("columns", "all")
    for key, value in given.items():
        yield f"{key}: {', '.join(map(str, value)) if isinstance(value, list) else value}"


def local_time(seconds: float) -> str:
    """A time of a job, for a person."""
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(seconds)) if 0 <= seconds < 1e11 else "?"
