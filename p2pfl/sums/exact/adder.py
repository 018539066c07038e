"""The side that adds exact sums: it asks all sites a question, and adds their answers. It needs no seat and no course.

    adder = SumAdder(node, run, "preparation", site_ids, masked=True)
    total = await adder.total(b"moments")
    mean = total.reals["age"][0] / int(total.counts["age"][0])

The node itself may be one of the sites; its contributor then answers without a message. The first masked sum fetches
the sites' keys, and so does one that finds a site restarted. Every other sum takes one round trip. A site that is lost,
or not ready, is awaited without a limit. Among peers, each site has an adder, and all get the same totals.

A host sends only the kinds of messages that course/policy/disclosures.py lists for its course: POOLED for questions,
and MASKED_SUMS, PLAIN_SUMS or SITE_NOTE for answers.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import cast

import msgspec

from p2pfl.errors import AggregationAborted, CourseError, LinkError, RemoteError, RemoteUnready, UnknownRequest, require
from p2pfl.node.node import Node
from p2pfl.node.waits.deadlines import change_by
from p2pfl.sums.exact.contributor import SumRouter, scope_of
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
    bytes_of,
)
from p2pfl.sums.protocols.exact import SignedKey, SiteList, SumWords, Total, is_signed
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.wire.message import Message
from p2pfl.wire.tensor import Tensors

__all__ = ["SumAdder"]

_FIRST_PAUSE, _LONGEST_PAUSE = 0.05, 2.0  # seconds before a site that is not ready is asked again
_NAMED = 3


class SumAdder:
    """Adds the answers of a fixed set of sites. Its methods raise CourseError if a site refuses or fails."""

    def __init__(self, node: Node, run: str, topic: str, sites: Iterable[str], *, masked: bool) -> None:
        """`sites`: the peer ids of the contributors. Raises ConfigError if they are too few."""
        self.sites = tuple(sorted(set(sites)))
        least = FEWEST_MASKED if masked else 1
        require(len(self.sites) >= least, f"this sum needs at least {least} sites, but it has {len(self.sites)}")
        self._node, self._run, self._topic, self._masked = node, run, topic, masked
        self._scope = scope_of(run, topic)
        self.sending: Callable[[str, SumRequest], None] = lambda site, request: None
        """Gets each request before it leaves."""
        self._number = 0
        self._adverts: dict[str, SignedKey] = {}
        self._informed: set[str] = set()  # the sites that have the present list
        self._known = dict.fromkeys(self.sites, 0)  # the entries of the history that each site has

    async def total(self, question: bytes, history: Sequence[bytes] = ()) -> Total:
        """The sum of all sites' answers to a question. `history`: the entries that it builds on; see contributor.py."""
        self._number += 1

        def posed(site: str) -> Tensors:
            known = min(self._known[site], len(history))
            return PosedQuestion(question, known, tuple(history[known:])).wrapped()

        if self._masked:
            total = self._added(await self._masked_answers(posed))
        else:
            replies = await self._ask_all(lambda site: AddPlain(self._run, self._topic, posed(site), self.sites))
            total = self._added(cast("dict[str, PlainSummand]", replies))
        self._known = {site: max(known, len(history)) for site, known in self._known.items()}
        return total

    async def collect(self, question: bytes) -> dict[str, bytes]:
        """Collect each site's own answer, without masks, by id. The caller must check these bytes."""
        notes = await self._ask_all(lambda site: TellOwn(self._run, self._topic, question))
        return {site: cast("SiteNote", note).content for site, note in notes.items()}

    async def _masked_answers(self, posed: Callable[[str], Tensors]) -> Mapping[str, MaskedSummand]:
        if not self._adverts:
            self._enlist(await self._ask_all(lambda site: FetchSumKey(self._run, self._topic)))
        while True:
            listed = SiteList(self._scope, (self._adverts[site] for site in self.sites))

            def ask(site: str, listed: SiteList = listed) -> AddMasked:
                adverts = () if site in self._informed else listed.adverts
                return AddMasked(self._run, self._topic, posed(site), self._number, listed.digest, adverts)

            replies = await self._ask_all(ask)
            keys = {site: reply for site, reply in replies.items() if isinstance(reply, SumKey)}
            for site, reply in keys.items():
                if site not in self._informed and reply.key == self._adverts[site].key:
                    raise self._fault(site, "does not accept a list that has its key")
            self._informed = set() if keys else set(self.sites)
            if not keys:
                return cast("dict[str, MaskedSummand]", replies)
            self._enlist(keys)

    def _enlist(self, keys: Mapping[str, Message]) -> None:
        signer = self._node.transport.signer
        if signer is None:
            raise CourseError("this node cannot check signatures, so it cannot add masked sums")
        adverts = {}
        for site, reply in cast("Mapping[str, SumKey]", keys).items():
            adverts[site] = SignedKey(site, reply.key, reply.signature)
            if not is_signed(adverts[site], self._scope, signer):
                raise self._fault(site, "has not signed its key for the sums of this run")
        self._adverts |= adverts

    def _added(self, answers: Mapping[str, MaskedSummand | PlainSummand]) -> Total:
        words: SumWords | None = None
        for site, answer in answers.items():
            try:
                if words is None:
                    words = SumWords(answer.layout, bytes_of(answer.words))
                elif answer.layout == words.layout:
                    words.add(bytes_of(answer.words))
                else:
                    raise self._fault(site, f"has answered with other columns than {self._label(self.sites[0])}")
            except (ValueError, msgspec.DecodeError) as error:
                raise self._fault(site, "has sent a malformed answer") from error
        assert words is not None, "there is at least one site"
        return words.total()

    async def _ask_all(self, request_for: Callable[[str], SumRequest]) -> dict[str, Message]:
        """The replies of all sites, sorted by id."""
        replies: dict[str, Message] = {}
        with self._node.waiting(self._awaited(replies)) as reword:

            async def ask(site: str) -> None:
                while isinstance(reply := await self._ask(site, request_for(site)), HistoryLacking):
                    if not 0 <= reply.known < self._known[site]:
                        raise self._fault(site, "asks for a part of the history that it has just got")
                    self._known[site] = reply.known
                replies[site] = reply
                if len(self.sites) - len(replies) <= _NAMED:
                    reword(self._awaited(replies))

            try:
                async with asyncio.TaskGroup() as group:
                    for site in self.sites:
                        group.create_task(ask(site))
                return {site: replies[site] for site in self.sites}
            except ExceptionGroup as errors:
                first = errors.exceptions[0]
        raise first

    async def _ask(self, site: str, request: SumRequest) -> Message:
        """The reply of one site, however often it is lost."""
        node, pause, own = self._node, _FIRST_PAUSE, site == self._node.id
        while True:
            seen = node.changes
            if not own and not node.peer(site).connected:
                if (member := node.members.get(site)) is not None:
                    node.dialler.want_peer(member)
                await node.change(seen)
                continue
            reply: Message = await (SumRouter.of(node).reply(request, None) if own else self._try(site, request))
            if not isinstance(reply, NoContributor):
                return reply
            await change_by(node, node.changes, asyncio.get_running_loop().time() + pause)
            pause = min(2 * pause, _LONGEST_PAUSE)

    async def _try(self, site: str, request: SumRequest) -> Message:
        self.sending(site, request)
        try:
            return cast("Message", await self._node.peer(site).ask(request))
        except LinkError, RemoteUnready:
            return NoContributor()
        except UnknownRequest as error:
            raise self._fault(site, "does not answer questions for sums") from error
        except RemoteError as error:
            raise self._fault(site, f"gives no answer: {error.reason}") from error

    def _awaited(self, replies: Mapping[str, Message]) -> str:
        missing = [site for site in self.sites if site not in replies]
        who = ", ".join(map(self._label, missing)) if len(missing) <= _NAMED else f"{len(missing)} sites"
        return f"the answers of {who} to a sum"

    def _label(self, site: str) -> str:
        return self._node.name if site == self._node.id else self._node.peer(site).label

    def _fault(self, site: str, what: str) -> AggregationAborted:
        error = AggregationAborted(f"{self._label(site)} {what}")
        error.culprits = (site,)
        return error
