"""Spreads profiles, studies, jobs and decisions. Each message has all that is known, so it can be repeated."""

import asyncio
import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable

import msgspec

from p2pfl.errors import CourseError, LinkError, P2pflError, RemoteUnready
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.jobs.jobs import FINAL, SignedText, SiteDecision, StudyJob, StudyProposal
from p2pfl.studies.jobs.store import JobRecord, JobStore, SignedRecord, StudyRecord, save
from p2pfl.studies.sites.federation import Federation
from p2pfl.sums.exact.messages import bulk, bytes_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["JobExchange", "ShareStudy", "StudyNews", "StudyShared"]

log = logging.getLogger("p2pfl.app")
_PROFILES = ""  # in place of a job's id
_FIRST_PAUSE, _LONGEST_PAUSE = 0.2, 60.0


class StudyNews(msgspec.Struct, frozen=True):
    """The profiles of all members, one study, or one job with its study."""

    profiles: tuple[SignedText, ...] = ()
    job: SignedText | None = None
    decisions: tuple[SignedText, ...] = ()
    result: bytes = b""
    study: SignedText | None = None
    study_decisions: tuple[SignedText, ...] = ()


class StudyShared(Message, reveals=Reveals.POOLED):
    """The answer to ShareStudy: it is on my disk, and these StudyNews are what I know besides."""

    news: Tensors


class ShareStudy(Request[StudyShared], reveals=Reveals.POOLED):
    """Store these StudyNews."""

    news: Tensors


class JobExchange:
    """The role that keeps the stores of all members in step. `changed` gets each job and study with news."""

    def __init__(
        self,
        node: Node,
        store: JobStore,
        federation: Federation,
        changed: Callable[[JobRecord | StudyRecord], None],
        now: Callable[[], float],
    ) -> None:
        self._node, self._store, self._federation, self._changed, self._now = node, store, federation, changed, now
        self._due: dict[str, dict[str, None]] = defaultdict(dict)  # by member: what it has yet to be told
        self._linked: set[str] = set()
        self._telling: set[str] = set()

    def now(self) -> float:
        """The time at this member."""
        return self._now()

    def greet(self, *, everybody: bool) -> None:
        """Send the profiles and the open studies and jobs to the members that have just been linked, or to all."""
        before, self._linked = self._linked, {peer.id for peer in self._node.peers}
        for member in sorted(self._linked if everybody else self._linked - before):
            self._tell(member, [_PROFILES, *self._unsettled(member)])

    def spread(self, record: SignedRecord) -> None:
        """Send a job or a study to all that take part, as soon as each is linked."""
        for member in sorted(record.parties - {self._node.id}):
            self._tell(member, [record.id])

    def _unsettled(self, member: str) -> Iterable[str]:
        for study in self._store.studies.values():
            if member in study.parties and study.is_proposed and self._now() < study.proposal.expires:
                yield study.id
        for each in self._store.records.values():
            may_have_result = each.state == "expired" and not each.has_said(each.job.leader, *FINAL)
            if member in each.parties and (each.ending is None or may_have_result):
                yield each.id

    def _tell(self, member: str, subjects: Iterable[str]) -> None:
        self._due[member] |= dict.fromkeys(subjects)
        if member not in self._telling:
            self._telling.add(member)
            self._node.spawn(self._send(member))

    async def _send(self, member: str) -> None:
        due, pause = self._due[member], _FIRST_PAUSE
        try:
            while due and self._federation.is_online(member):
                del due[subject := next(iter(due))]
                try:
                    reply = await self._node.peer(member).ask(ShareStudy(self._news(subject, member)))
                    self._take(reply.news, member)
                except (P2pflError, OSError) as error:
                    if not isinstance(error, (LinkError, RemoteUnready)):
                        log.warning("%s has not taken the news of a study: %s", self._federation.name_of(member), error)
                    due[subject] = None
                    await asyncio.sleep(pause)
                    pause = min(2 * pause, _LONGEST_PAUSE)
        finally:
            self._telling.discard(member)

    @ShareStudy.handler
    async def shared(self, ask: ShareStudy, peer: Peer) -> StudyShared:
        news = self._take(ask.news, peer.id)
        subject = news.job or news.study
        if subject is None:  # the peer may have restarted before its link was missed
            self._tell(peer.id, self._unsettled(peer.id))
        return StudyShared(self._news(subject.id if subject else _PROFILES, peer.id, news.decisions))

    def _news(self, subject: str, member: str, known: tuple[SignedText, ...] = ()) -> Tensors:
        if subject == _PROFILES:
            return bulk(msgspec.msgpack.encode(StudyNews(tuple(self._federation.kept.profiles.values()))))
        if subject in self._store.studies:
            return self._with_study(StudyNews(), subject, member)
        record, result = self._store.records[subject], b""
        new = tuple(each for each in record.stored.decisions if each not in known)
        if not record.gets_result(self._node.id):  # it has no result to send with that decision
            new = tuple(each for each in new if each.read(SiteDecision).answer != "done")
        elif record.gets_result(member) and any(each.read(SiteDecision).answer == "done" for each in new):
            result = record.result_file.read_bytes()
            record.note_sent("the published result", [self._federation.name_of(member)], len(result))
        return self._with_study(StudyNews((), record.stored.signed, new, result), record.job.study, member)

    def _with_study(self, news: StudyNews, study_id: str, member: str) -> Tensors:
        """A study travels with each of its jobs, so that no site judges a job before it knows the study."""
        study = self._store.studies.get(study_id)
        if study is not None and member in study.parties:
            news = msgspec.structs.replace(news, study=study.stored.signed, study_decisions=study.stored.decisions)
        return bulk(msgspec.msgpack.encode(news))

    def _take(self, wrapped: Tensors, sender: str) -> StudyNews:
        try:
            news = msgspec.msgpack.decode(bytes_of(wrapped), type=StudyNews)
        except msgspec.DecodeError as error:
            raise CourseError(f"the news of a study cannot be read ({error})") from error
        if news.study is not None:
            self._take_study(news.study, news.study_decisions, sender)
        if news.job is None:
            self._federation.learn(news.profiles)
            self._node.notify_change()
            return news
        record = self._store.records.get(news.job.id)
        job = record.job if record else news.job.read(StudyJob, self._federation.signer)
        if job.submitter != news.job.author or not {sender, self._node.id} <= {job.submitter, *job.sites, *job.absent}:
            raise CourseError("a job is signed by its submitter, and goes only to those who take part")
        self.enter(record or self._store.add(news.job, self._now()), news.decisions, news.result)
        return news

    def _take_study(self, signed: SignedText, decisions: Iterable[SignedText], sender: str) -> None:
        study = self._store.studies.get(signed.id)
        proposal = study.proposal if study else signed.read(StudyProposal, self._federation.signer)
        if proposal.submitter != signed.author or not {sender, self._node.id} <= {proposal.submitter, *proposal.sites}:
            raise CourseError("a study is signed by its submitter, and goes only to those who take part")
        if study is None:
            self._changed(study := self._store.add_study(signed, self._now()))
        self.enter_for_study(study, decisions)

    def enter_for_study(self, study: StudyRecord, decisions: Iterable[SignedText]) -> None:
        """Check and store decisions on a study. Raises CourseError and JournalError."""
        sites = study.proposal.sites
        entitled = {"yes": sites, "asks": sites, "refused": sites, "cancelled": tuple(study.parties)}
        if new := self._unheard(study, decisions, lambda answer: entitled.get(answer, ())):
            self._keep(study, new)
            self._changed(study)

    def _unheard(
        self, record: SignedRecord, decisions: Iterable[SignedText], entitled: Callable[[str], Collection[str]]
    ) -> dict[SignedText, SiteDecision]:
        """The decisions that are new, checked. `entitled` gives the members who may give an answer."""
        new = dict[tuple[str, str], tuple[SignedText, SiteDecision]]()
        for signed in (each for each in decisions if each not in record.stored.decisions):
            said = signed.read(record.decision_kind, self._federation.signer)
            is_own = (said.job, said.site) == (record.id, signed.author)
            if not is_own or said.site not in entitled(said.answer):
                raise CourseError("a decision is about another job, or from a member that has no say in it")
            if not record.has_said(said.site, said.answer):
                new.setdefault((said.site, said.answer), (signed, said))
        return dict(new.values())

    def _keep(self, record: SignedRecord, new: dict[SignedText, SiteDecision], **notes: object) -> None:
        for said in new.values():
            name = self._federation.name_of(said.site)
            self._store.audit(said.answer, job=record.id, site=said.site, name=name, reason=said.reason)
        record.change(decisions=(*record.stored.decisions, *new), **notes)

    def enter(self, record: JobRecord, decisions: Iterable[SignedText], result: bytes = b"", **notes: object) -> None:
        """Check and store decisions, with other fields of StoredJob. Raises CourseError and JournalError."""
        job = record.job
        entitled = {"done": {job.leader}, "cancelled": record.parties, "expired": record.parties}
        entitled |= dict.fromkeys(("asks", "consents", "refused", "failed"), job.absent.union(job.sites))
        new = self._unheard(record, decisions, lambda answer: entitled.get(answer, job.sites))
        for said in new.values():
            if said.answer == "aside" and (said.aside is None or said.aside.site != said.site or len(job.sites) == 1):
                raise CourseError("a site stands aside for a reason of its own, and only if other sites remain")
            if said.answer == "done" and record.gets_result(self._node.id):
                if hashlib.sha256(result).hexdigest() != said.result:
                    raise CourseError("a result is not the one that the leader has signed")
                save(record.result_file, result)
        if new or notes:
            self._keep(record, new, **notes)
        self._changed(record)
