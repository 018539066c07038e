"""The side of a site in exact sums: it answers the questions of an adder. It needs no seat and no course.

    async def answer(question: bytes) -> Summand:
        return Summand(counts={"age": [len(age)]}, reals={"age": [exact_sum(age, "age")]})

    rules = SumRules(lambda peer_id: peer_id == hub, floors=SiteMinimums(min_cohort=5, needs_masks=True), rows=len(age))
    contributor = Contributor(run, "preparation", node.transport.signer, rules, answer)
    contributor.remember_in(journal, table=digest_of_the_rows)
    contributor.serve(node)

A node may serve several topics at once. See adder.py for the other side.

Every answer passes the site's `SiteMinimums` here, whatever its topic.

Two totals that differ by one site, or by a few rows, would show the difference. So a contributor answers for one set of
sites only, which its first answer fixes, and gives one answer to each question. With `remember_in`, the set of sites
and the table also stay the same after a restart. An adder that restarts must therefore ask the same sites again.

A history has entries that all later questions build on, such as the trees so far. Each travels once. A question names
its history by a digest, to which the masks are bound. So a total means something only if all sites have answered from
the same entries. A site keeps them in memory, and gets them again after a restart.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import msgspec

from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, ConfigError, CourseError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.exact.messages import (
    AddMasked,
    AddPlain,
    FetchSumKey,
    HistoryLacking,
    MaskedSummand,
    NoContributor,
    PlainSummand,
    PosedQuestion,
    SiteNote,
    SumKey,
    SumRequest,
    TellOwn,
    bulk,
)
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import PairMasks, Summand, SumWords
from p2pfl.wire.message import Message

__all__ = ["Contributor", "SumRouter", "SumRules", "scope_of"]

_RECENT, _RECENT_BYTES = 16, 1 << 26  # the answers that are kept for peers that are some questions behind
_MAX_BYTES = 1 << 30
_ENTRY_BYTES = 128  # the memory of an entry beyond its content


class QuestionHistory:
    """A list of entries that only grows, with a digest of each of its beginnings."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self._digests = [b""]
        self._bytes = 0

    def digest(self, count: int) -> bytes:
        """The digest of the first entries; empty for none."""
        return self._digests[count]

    def take(self, first: int, entries: Sequence[bytes]) -> None:
        """Take entries from place `first` on, without a gap. Raises AggregationAborted if known ones differ."""
        known = self.entries[first : first + len(entries)]
        if known != list(entries[: len(known)]):
            raise AggregationAborted(
                "this question has another history than the earlier ones of this run; start a new run with --fresh"
            )
        for entry in entries[len(known) :]:
            if self._bytes + len(entry) > _MAX_BYTES:
                raise AggregationAborted(f"the model has outgrown {_MAX_BYTES:,} bytes; lower course.rounds")
            self._bytes += len(entry) + _ENTRY_BYTES
            self._digests.append(hashlib.sha256(self._digests[-1] + hashlib.sha256(entry).digest()).digest())
            self.entries.append(entry)


def scope_of(run: str, topic: str) -> str:
    """The text to which keys and masks are bound."""
    return msgspec.json.encode((run, topic)).decode()


@dataclass(frozen=True, slots=True)
class SumRules:
    """Whom a site answers, and for which sums."""

    may_ask: Callable[[str], bool]
    """Whether the peer with this id may ask. The site's own node always may."""
    check: Callable[[tuple[str, ...], bool], Awaitable[None]] | None = None
    """Gets the sorted ids of all sites of a sum and whether it is masked, before the first answer. It raises
    CourseError, whose text the adder gets, if the course has no such sum."""
    floors: SiteMinimums = field(default_factory=SiteMinimums)
    """The requirements of the site's policy."""
    rows: int | None = None
    """The rows or persons behind each answer; None if noise protects them."""


@dataclass(frozen=True, slots=True)
class _Promise:
    """The terms that the first answer has fixed."""

    sites: tuple[str, ...]
    masked: bool
    table: str


class Contributor:
    """Answers the questions of one topic in one run."""

    def __init__(
        self,
        run: str,
        topic: str,
        signer: Signer | None,
        rules: SumRules,
        answer: Callable[[bytes], Awaitable[Summand]],
        tell: Callable[[bytes], Awaitable[bytes]] | None = None,
    ) -> None:
        """`signer`: None if the site gives plain answers only. `tell` answers `SumAdder.collect`, without masks."""
        self.history: tuple[bytes, ...] = ()
        """The history of the question that `answer` is answering."""
        self.run, self.topic = run, topic
        self.rules, self._answer, self._tell = rules, answer, tell
        self._masks = None if signer is None else PairMasks(scope_of(run, topic), signer, rules.floors.terms)
        self._node: Node | None = None
        self._journal: Journal | None = None
        self._kept_name = JournalEntry.SUMS.of_topic(topic)
        self._table = ""
        self._promise: _Promise | None = None
        self._checked = False
        self._answers: dict[bytes, bytes] = {}  # the digest of each answer, by that of its question
        self._recent: dict[bytes, SumWords] = {}
        self._failed: bytes | None = None  # the digest of a question that this site could not answer
        self._entries = QuestionHistory()
        self._turn = asyncio.Lock()

    def remember_in(self, journal: Journal, table: str) -> None:
        """Keep the set of sites in a journal, with `table`, a digest of the site's rows.

        Raises ConfigError if the site has answered from other rows before, and JournalError.
        """
        self._journal, self._table = journal, table
        if (kept := journal.intact(self._kept_name)) is not None:
            self._promise = msgspec.json.decode(str(kept["promise"]), type=_Promise)
            if self._promise.table != table:
                raise ConfigError(
                    "the table of this site has changed since it answered in this run, and new totals would show the "
                    "difference; restore the table, or let the hub start a new run with --fresh"
                )

    def serve(self, node: Node) -> None:
        """Answer on this node from now on, in place of an earlier contributor of the topic."""
        self._node = node
        SumRouter.of(node).contributors[self.topic] = self
        node.notify_change()

    async def reply(self, ask: SumRequest) -> Message:
        """Answer a request. A site that needs another list for a masked sum gives its key. Raises CourseError."""
        if isinstance(ask, FetchSumKey):
            return self._key()
        if isinstance(ask, TellOwn):
            if self._tell is None:
                raise CourseError("this site gives only sums")
            return SiteNote(await self._tell(ask.question))
        async with self._turn:
            sites = self._joined(ask) if isinstance(ask, AddMasked) else tuple(sorted(set(ask.sites)))
            if sites is None:
                return self._key()
            if (posed := PosedQuestion.of(ask.question)).known > len(self._entries.entries):
                return HistoryLacking(len(self._entries.entries))
            asked, words = await self._words(posed, sites, masked=isinstance(ask, AddMasked))
            if isinstance(ask, AddMasked):
                return MaskedSummand(words.layout, bulk(self._pairs.masked(words, ask.number, asked)))
            return PlainSummand(words.layout, bulk(words.content()))

    @property
    def _pairs(self) -> PairMasks:
        if self._masks is None:
            raise CourseError("this node has no key to sign with, so it cannot take part in a masked sum")
        return self._masks

    def _key(self) -> SumKey:
        return SumKey(self._pairs.advert.key, self._pairs.advert.signature)

    def _joined(self, ask: AddMasked) -> tuple[str, ...] | None:
        """The sites of a masked sum; None if this site lacks their list."""
        pairs = self._pairs
        if pairs.advert in ask.adverts:
            pairs.join(ask.adverts)
        return pairs.joined.sites if pairs.joined is not None and pairs.joined.digest == ask.digest else None

    async def _words(self, posed: PosedQuestion, sites: tuple[str, ...], *, masked: bool) -> tuple[bytes, SumWords]:
        """The digest of a question with its history, and the answer."""
        await self._keep_to(_Promise(sites, masked, self._table))
        self._entries.take(posed.known, posed.entries)
        count, recent = posed.known + len(posed.entries), self._recent
        asked = hashlib.sha256(self._entries.digest(count) + hashlib.sha256(posed.content).digest()).digest()
        if asked not in recent:
            if (record := self.rules.floors.record) is not None:
                most = self.rules.floors.sessions_per_hour
                record.begin(most, durable=most > 0)  # without a limit, no sum need wait for the disk
            self.history = tuple(self._entries.entries[:count])
            words = await self._computed(asked, posed.content, len(sites))
            digest = hashlib.sha256(words.layout + words.content(wide=True)).digest()
            if self._answers.setdefault(asked, digest) != digest:
                raise AggregationAborted("this site has answered this question before, and would now answer otherwise")
            while len(recent) >= _RECENT or sum(each.nbytes for each in recent.values()) > _RECENT_BYTES:
                del recent[next(iter(recent))]
            recent[asked] = words
        return asked, recent[asked]

    async def _computed(self, asked: bytes, question: bytes, sites: int) -> SumWords:
        """A failure, such as an overflow, depends on the site's own rows. With many, an adder could bisect its sums."""
        if self._failed not in (None, asked) and asked not in self._answers:
            raise AggregationAborted("this site has failed to answer a question, and takes no new one; see its log")
        try:
            words = SumWords.of(await self._answer(question), sites)
        except Exception:
            self._failed = self._failed or asked
            raise
        if self._failed == asked:  # the cause has passed, as that of a full disk can
            self._failed = None
        return words

    async def _keep_to(self, promise: _Promise) -> None:
        if self._promise not in (None, promise):
            raise AggregationAborted(
                "this site has answered in this run for another set of sites, or with other masking; two such totals "
                "would show their difference, so start a new run with --fresh"
            )
        if not self._checked:
            if self.rules.check is not None:
                await self.rules.check(promise.sites, promise.masked)
            self._floors(promise.sites).admit(promise.sites, masked=promise.masked, rows=self.rules.rows)
            self._promise = promise
            if self._journal is not None:
                await self._journal.keep(self._kept_name, {"promise": msgspec.json.encode(promise).decode()})
            self._checked = True

    def _floors(self, sites: tuple[str, ...]) -> SiteMinimums:
        """The site's requirements for this list. A site that it does not know could be the adder in disguise."""
        node, floors = self._node, self.rules.floors
        assert node is not None, "only a contributor that serves is asked"
        adders = [site for site in sites if site != node.id and self.rules.may_ask(site)]
        return replace(
            floors,
            admits=lambda site: not floors.needs_masks or site in (node.id, *adders) or node.transport.admits(site),
            server=next(iter(adders), ""),
        )


class SumRouter:
    """The role that passes each request to the contributor of its topic. A node has at most one."""

    def __init__(self) -> None:
        self.contributors: dict[str, Contributor] = {}

    @classmethod
    def of(cls, node: Node) -> SumRouter:
        """The router of a node. It is added if the node has none."""
        router = next((role for role in node.roles if isinstance(role, SumRouter)), None)
        if router is None:
            node.add(router := cls())
        return router

    async def reply(self, ask: SumRequest, peer: Peer | None) -> Any:
        """Answer a peer, or this node itself if `peer` is None. Raises CourseError."""
        contributor = self.contributors.get(ask.topic)
        if contributor is None or contributor.run != ask.run:
            return NoContributor()
        if peer is not None and not contributor.rules.may_ask(peer.id):
            raise CourseError(f"{peer.label} may not ask this site for sums")
        return await contributor.reply(ask)

    @FetchSumKey.handler
    async def key(self, ask: FetchSumKey, peer: Peer) -> SumKey | NoContributor:
        return cast("SumKey | NoContributor", await self.reply(ask, peer))

    @AddMasked.handler
    async def masked(self, ask: AddMasked, peer: Peer) -> MaskedSummand | SumKey | HistoryLacking | NoContributor:
        return cast("MaskedSummand | SumKey | HistoryLacking | NoContributor", await self.reply(ask, peer))

    @AddPlain.handler
    async def plain(self, ask: AddPlain, peer: Peer) -> PlainSummand | HistoryLacking | NoContributor:
        return cast("PlainSummand | HistoryLacking | NoContributor", await self.reply(ask, peer))

    @TellOwn.handler
    async def note(self, ask: TellOwn, peer: Peer) -> SiteNote | NoContributor:
        return cast("SiteNote | NoContributor", await self.reply(ask, peer))
