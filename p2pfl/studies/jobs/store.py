"""Keeps the jobs of a site on its disk: a folder for each, and one audit log."""

import asyncio
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar, cast

import msgspec

from p2pfl.course.run_files import SENT
from p2pfl.errors import CourseError, JournalError, require
from p2pfl.formats.door import upgraded
from p2pfl.journal.json_lines import ends_within_a_line
from p2pfl.journal.sent import SentItem
from p2pfl.journal.sent_files import rotate_if_full
from p2pfl.journal.writable import check_writable, remedy_for
from p2pfl.studies.jobs.jobs import FINAL, JobState, SignedText, SiteDecision, StudyDecision, StudyJob, StudyProposal
from p2pfl.studies.jobs.objections import Objection
from p2pfl.system.atomic import sync, whole_file

__all__ = [
    "FORMAT",
    "JobRecord",
    "JobStore",
    "SignedRecord",
    "StoredJob",
    "StudyRecord",
    "load",
    "read_records",
    "save",
]

FORMAT = 1
"""The format of a service's folder. Raise it if the code so far would misread the folder after a change."""
_JOB, _RESULT, _AUDIT = "job.json", "result.json", "audit.jsonl"


def save(path: Path, value: object) -> None:
    """Write bytes, or a value as JSON, so that it survives a power failure. Raises JournalError."""
    try:
        for folder in reversed(path.parents):
            if not folder.exists():
                folder.mkdir(0o700, exist_ok=True)
                sync(folder.parent)
        with whole_file(path) as part:
            part.write_bytes(value if isinstance(value, bytes) else msgspec.json.encode(value))
    except OSError as error:
        raise JournalError(f"{path} cannot be written ({error.strerror}); check its owner and the disk") from error


def load[StoredT](path: Path, kind: type[StoredT]) -> StoredT | None:
    """Read what `save` has written; None if there is no such file. Raises JournalError."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise JournalError(f"{path} cannot be read ({error}); restore it from a backup") from error


def _append(path: Path, value: object) -> None:
    try:
        start = b"\n" if ends_within_a_line(path) else b""
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as file:
            file.write(start + msgspec.json.encode(value) + b"\n")
    except OSError as error:
        raise JournalError(f"{path} cannot be written ({error.strerror}); check its owner and the disk") from error


class StoredJob(msgspec.Struct, frozen=True):
    """The content of job.json. Only the signed texts ever leave the site."""

    signed: SignedText
    received: float
    decisions: tuple[SignedText, ...] = ()
    terms: tuple[str, ...] = ()
    objections: tuple[str, ...] = ()
    held_for: tuple[str, ...] = ()
    """Objections that need a person's approval even if a further review does not find them."""
    approved: tuple[str, ...] = ()
    """The objections that a person has read and overruled."""
    approved_rows: bytes = b""
    """The rows that these objections were about. The final design may show them without another approval."""
    defers: bool = False
    """Whether the approval of its study would leave no objection."""
    within: str = ""
    """The id of the study on whose approval this site has said yes."""
    logged: tuple[Objection, ...] = ()
    """The job's entries in the log of that study. They are saved with the yes, so no answer can lack them."""
    is_paused: bool = False
    """Whether this site has objected to the final design, after its yes."""


@dataclass(eq=False)
class SignedRecord:
    """A job or a study as one member knows it, with the decisions in the order of their arrival."""

    decision_kind: ClassVar[type[SiteDecision]] = SiteDecision
    folder: Path
    stored: StoredJob
    parties: set[str] = field(init=False)
    """The sites and the submitter."""

    def __post_init__(self) -> None:
        self.id = self.stored.signed.id
        self._conclude()

    def change(self, **values: Any) -> None:
        """Replace fields of `stored`, first on the disk. Raises JournalError."""
        save(self.folder / _JOB, stored := msgspec.structs.replace(self.stored, **values))
        self.stored = stored
        self._conclude()

    def _conclude(self) -> None:
        self.decisions = [each.read(self.decision_kind) for each in self.stored.decisions]

    def has_said(self, site: str, *answers: str) -> bool:
        """Whether a member has given one of these answers."""
        return any(each.site == site and each.answer in answers for each in self.decisions)


@dataclass(eq=False)
class StudyRecord(SignedRecord):
    """A study. Each site decides for itself alone, and a refusal or an end is final there."""

    decision_kind = StudyDecision

    def __post_init__(self) -> None:
        self.proposal = self.stored.signed.read(StudyProposal)
        self.parties = {*self.proposal.sites, self.proposal.submitter}
        super().__post_init__()

    @property
    def is_proposed(self) -> bool:
        """Whether it asks for approvals. One without a purpose does so only once a question waits for it."""
        return bool(self.proposal.purpose or self.decisions)

    @property
    def is_withdrawn(self) -> bool:
        """Whether its submitter has ended it, which counts at all sites."""
        return self.has_said(self.proposal.submitter, "cancelled")

    def is_over_at(self, member: str, now: float) -> bool:
        """Whether its time is over, its submitter has withdrawn it, or this member has refused or ended it."""
        return now >= self.proposal.expires or self.is_withdrawn or self.has_said(member, "refused", "cancelled")

    def is_approved_by(self, site: str, now: float) -> bool:
        """Whether a site's signed approval is in force, as far as this member has heard."""
        return self.has_said(site, "yes") and not self.is_over_at(site, now)


@dataclass(eq=False)
class JobRecord(SignedRecord):
    """A job. Its state follows from the decisions."""

    ended: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self.job = self.stored.signed.read(StudyJob)
        self.result_file = self.folder / _RESULT
        self.parties = {*self.job.sites, self.job.submitter, *self.job.absent}
        super().__post_init__()

    def _conclude(self) -> None:
        super()._conclude()
        self.keys: dict[str, str] = {}  # of the sites that have said yes before the end
        self._conditions: set[str] = set()  # the sites on whose consent a yes depends
        self.consenting: set[str] = set()
        self.ending: SiteDecision | None = None
        for each in self.decisions:
            # A result that the leader had in time still counts at a member that was away until after the expiry.
            if self.ending is None or (self.ending.answer, each.answer) == ("expired", "done"):
                if each.answer == "yes":
                    self.keys[each.site] = each.key
                    self._conditions.update(each.needs)
                elif each.answer == "consents":
                    self.consenting.add(each.site)
                elif each.answer in FINAL:
                    self.ending = each
                    self.ended.set()
        self.needed = self._conditions.union(self.job.sites if self.has_said(self.job.leader, "finds_lone") else ())
        """All sites whose consent the job needs."""

    @property
    def is_accepted(self) -> bool:
        """Whether all sites have said yes, and all that they name consent. Until then, nothing of the data leaves."""
        return len(self.keys) == len(self.job.sites) and self._conditions <= self.consenting

    @property
    def is_stopped(self) -> bool:
        """Whether it has begun, and has ended before its result, although no site has refused it or withdrawn."""
        if not self.is_accepted or self.state not in ("failed", "cancelled", "expired"):
            return False
        # A site's word counts also if it has crossed the one that has ended the job.
        cancellers = {each.site for each in self.decisions if each.answer == "cancelled"}
        return cancellers <= {self.job.submitter} and all(each.answer != "refused" for each in self.decisions)

    @property
    def wants_rare_cells(self) -> bool:
        """Whether it has failed over rare values, which sites can allow."""
        return self.ending is not None and self.ending.wants_rare_cells

    def is_paused_at(self, site: str) -> bool:
        """Whether a site has said that it holds the final design for a person, and not yet that it goes on."""
        return self.has_said(site, "pauses") and not self.has_said(site, "resumes")

    def gets_result(self, member: str) -> bool:
        """Whether a member takes part or asks, and is not just left out."""
        return member == self.job.submitter or member in self.job.sites

    @property
    def state(self) -> JobState:
        """How the job stands."""
        if self.ending is None:
            return "running" if self.is_accepted and not any(map(self.is_paused_at, self.job.sites)) else "waiting"
        return cast("JobState", self.ending.answer)

    def note_sent(self, what: str, to: list[str], size: int) -> None:
        """Add a line to sent.jsonl before something leaves. Raises JournalError."""
        rotate_if_full(self.folder)
        _append(self.folder / SENT, SentItem(time=time.time(), round=0, what=what, to=to, bytes=size))


def read_records[RecordT: SignedRecord](folder: Path, kind: type[RecordT]) -> dict[str, RecordT]:
    """The jobs or the studies in a folder by their ids, the oldest first. Raises JournalError."""
    found = (kind(each, stored) for each in folder.glob("*/") if (stored := load(each / _JOB, StoredJob)))
    return {each.id: each for each in sorted(found, key=lambda each: each.stored.received)}


class _Mark(msgspec.Struct):
    format: int
    node: str = ""


class JobStore:
    """All jobs and studies of a service. Its methods raise JournalError."""

    def __init__(self, folder: Path, node: str) -> None:
        """Raises ConfigError for the folder of a newer release, or of another node."""
        self.folder = folder
        self.node = node
        if (mark := load(folder / "format.json", _Mark)) is None:
            save(folder / "format.json", mark := _Mark(FORMAT, node))
        require(mark.format <= FORMAT, f"{folder} has format {mark.format}, from a newer p2pfl; install that again")
        require(mark.node == node, f"{folder} belongs to the node {mark.node[:10]}; use its key, or another folder")
        try:
            check_writable(folder)
        except OSError as error:
            raise JournalError(f"{folder} cannot be written ({error.strerror}); {remedy_for(error)}") from error
        folder.chmod(0o700)
        upgraded(folder).save()  # the service has locked its key, and the folder belongs to that key
        self.records = read_records(folder / "jobs", JobRecord)
        self.studies = read_records(folder / "studies", StudyRecord)

    def add(self, signed: SignedText, now: float) -> JobRecord:
        """Store a new job."""
        self._require_new(signed)
        record = JobRecord(self.folder / "jobs" / signed.id, StoredJob(signed, now))
        self.audit("submitted", job=record.id, site=signed.author, data=record.job.data)
        record.change()
        self.records[record.id] = record
        return record

    def add_study(self, signed: SignedText, now: float) -> StudyRecord:
        """Store a new study."""
        self._require_new(signed)
        study = StudyRecord(self.folder / "studies" / signed.id, StoredJob(signed, now))
        self.audit("proposed", job=study.id, site=signed.author, data=study.proposal.data)
        study.change()
        self.studies[study.id] = study
        return study

    def _require_new(self, signed: SignedText) -> None:
        if signed.id in self.records or signed.id in self.studies:
            raise CourseError("a text is either a job or a study")

    def find_study(self, start: str) -> StudyRecord | None:
        """The study whose id begins so; None if there is none. Raises ConfigError if other ids do too."""
        found = [each for each in self.studies.values() if start and each.id.startswith(start)]
        count = len(found) + sum(each.startswith(start) for each in self.records)
        require(not found or count == 1, f"{count} entries have an id like {start[:40]!r}; `p2pfl jobs` lists all")
        return found[0] if found else None

    def find(self, start: str) -> JobRecord:
        """The job whose id begins so. Raises ConfigError."""
        found = [each for each in self.records.values() if start and each.id.startswith(start)]
        require(len(found) == 1, f"{len(found) or 'no'} jobs have an id like {start[:40]!r}; `p2pfl jobs` lists all")
        return found[0]

    def audit(self, event: str, **facts: object) -> None:
        """Add a line to the audit log."""
        _append(self.folder / _AUDIT, {"time": time.time(), "event": event, **facts})
