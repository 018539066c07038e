"""Spreads profiles, jobs and decisions among the members. Each message has all that is known, so it can be repeated."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable

import msgspec

from p2pfl.errors import CourseError, LinkError, P2pflError, RemoteUnready
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.federation import Federation
from p2pfl.studies.jobs import FINAL, SignedText, SiteDecision, StudyJob
from p2pfl.studies.store import JobRecord, JobStore, save
from p2pfl.sums.exact.messages import bulk, bytes_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["JobExchange", "ShareStudy", "StudyNews", "StudyShared"]

log = logging.getLogger("p2pfl.app")
_PROFILES = ""  # in place of a job's id
_FIRST_PAUSE, _LONGEST_PAUSE = 0.2, 60.0


class StudyNews(msgspec.Struct, frozen=True):
    """The profiles of all members, or one job."""

    profiles: tuple[SignedText, ...] = ()
    job: SignedText | None = None
    decisions: tuple[SignedText, ...] = ()
    result: bytes = b""


class StudyShared(Message, reveals=Reveals.POOLED):
    """The answer to ShareStudy: it is on my disk, and these StudyNews are what I know besides."""

    news: Tensors


class ShareStudy(Request[StudyShared], reveals=Reveals.POOLED):
    """Store these StudyNews."""

    news: Tensors


class JobExchange:
    """The role that keeps the stores of all members in step. `changed` gets each job that has news."""

    def __init__(
        self,
        node: Node,
        store: JobStore,
        federation: Federation,
        changed: Callable[[JobRecord], None],
        now: Callable[[], float],
    ) -> None:
        self._node, self._store, self._federation, self._changed, self._now = node, store, federation, changed, now
        self._due: dict[str, dict[str, None]] = defaultdict(dict)  # by member: what it has yet to be told
        self._linked: set[str] = set()
        self._telling: set[str] = set()

    def greet(self, *, everybody: bool) -> None:
        """Send the profiles and the open jobs to the members that have just been linked, or to all."""
        before, self._linked = self._linked, {peer.id for peer in self._node.peers}
        for member in sorted(self._linked if everybody else self._linked - before):
            self._tell(member, [_PROFILES, *self._unsettled(member)])

    def spread(self, record: JobRecord) -> None:
        """Send a job to all that take part, as soon as each is linked."""
        for member in sorted(record.parties - {self._node.id}):
            self._tell(member, [record.id])

    def _unsettled(self, member: str) -> Iterable[str]:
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
        if news.job is None:  # the peer may have restarted before its link was missed
            self._tell(peer.id, self._unsettled(peer.id))
        return StudyShared(self._news(news.job.id if news.job else _PROFILES, peer.id, news.decisions))

    def _news(self, subject: str, member: str, known: tuple[SignedText, ...] = ()) -> Tensors:
        if subject == _PROFILES:
            return bulk(msgspec.msgpack.encode(StudyNews(tuple(self._federation.kept.profiles.values()))))
        record, result = self._store.records[subject], b""
        new = tuple(each for each in record.stored.decisions if each not in known)
        if not record.gets_result(self._node.id):  # it has no result to send with that decision
            new = tuple(each for each in new if each.read(SiteDecision).answer != "done")
        elif record.gets_result(member) and any(each.read(SiteDecision).answer == "done" for each in new):
            result = record.result_file.read_bytes()
            record.note_sent("the published result", [self._federation.name_of(member)], len(result))
        return bulk(msgspec.msgpack.encode(StudyNews((), record.stored.signed, new, result)))

    def _take(self, wrapped: Tensors, sender: str) -> StudyNews:
        try:
            news = msgspec.msgpack.decode(bytes_of(wrapped), type=StudyNews)
        except msgspec.DecodeError as error:
            raise CourseError(f"the news of a study cannot be read ({error}); upgrade p2pfl") from error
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

    def enter(self, record: JobRecord, decisions: Iterable[SignedText], result: bytes = b"", **notes: object) -> None:
        """Check and store decisions, with other fields of StoredJob. Raises CourseError and JournalError."""
        job, new = record.job, dict[tuple[str, str], SignedText]()
        entitled = {"done": {job.leader}, "cancelled": record.parties, "expired": record.parties}
        entitled |= dict.fromkeys(("asks", "consents", "refused", "failed"), job.absent.union(job.sites))
        for signed in (each for each in decisions if each not in record.stored.decisions):
            said = signed.read(SiteDecision, self._federation.signer)
            is_own = (said.job, said.site) == (record.id, signed.author)
            if not is_own or said.site not in entitled.get(said.answer, job.sites):
                raise CourseError("a decision is about another job, or from a member that has no say in it")
            if said.answer == "aside" and (said.aside is None or said.aside.site != said.site or len(job.sites) == 1):
                raise CourseError("a site stands aside for a reason of its own, and only if other sites remain")
            if record.has_said(said.site, said.answer) or (said.site, said.answer) in new:
                continue
            if said.answer == "done" and record.gets_result(self._node.id):
                if hashlib.sha256(result).hexdigest() != said.result:
                    raise CourseError("a result is not the one that the leader has signed")
                save(record.result_file, result)
            new[said.site, said.answer] = signed
            name = self._federation.name_of(said.site)
            self._store.audit(said.answer, job=record.id, site=said.site, name=name, reason=said.reason)
        if new or notes:
            record.change(decisions=(*record.stored.decisions, *new.values()), **notes)
        self._changed(record)
