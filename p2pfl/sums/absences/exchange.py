"""Passes consents between the nodes of a run, and gives its leader what it needs to choose the members of a sum.

A consent is signed, so any node may pass it on. A stance and a wait are only their senders' word: a false one makes an
attempt fail, because each site checks the list by its own rule.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from p2pfl.crypto.identity import Succession, peer_id_of
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import LinkClosed, LinkError, RemoteError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.left_out import OWN, read_left_out, read_left_out_by, store_left_out_by
from p2pfl.sums.absences.notices import NewcomerWaits, SiteAwaited, SiteWait, SiteWaitEnded, SiteWasLeftOut
from p2pfl.sums.stance import ListObjection, MemberPlan, SiteStance, planned
from p2pfl.text import joined, plain
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ConsentExchange", "ConsentsTaken", "PassConsents", "RunPlace", "exchange_of"]

_POLL_SECONDS = 2.0  # between two looks at the folder, for the operator's consents
_QUIET_SECONDS = 3.0  # a broken link is usually back by then; with more, a silent leader is not named within ten
_MAX_RETRY_SECONDS = 30.0  # for a peer that is not in the run yet


@dataclass(frozen=True, slots=True)
class _ToldStance:
    founders: tuple[str, ...]
    steady: tuple[str, ...]
    left_out: tuple[str, ...]
    is_strict: bool

    @classmethod
    def of(cls, stance: SiteStance) -> _ToldStance:
        founders, steady, left_out = (tuple(sorted(ids)) for ids in (stance.founders, stance.steady, stance.left_out))
        return cls(founders, steady, left_out, stance.is_strict)

    def opened(self) -> SiteStance:
        return SiteStance(frozenset(self.founders), frozenset(self.steady), frozenset(self.left_out), self.is_strict)


@dataclass(frozen=True, slots=True)
class _Renewal:
    """A `Succession`. The new key signs it too, or a founder could pass a newcomer off as its successor."""

    old_key: bytes
    new_key: bytes
    signature: bytes
    acceptance: str


class ConsentsTaken(Message, tag="sum/consents-taken", reveals=Reveals.NOTHING):
    """The answer to PassConsents. `is_taken` is false if the receiver is in another run."""

    is_taken: bool


class PassConsents(Request[ConsentsTaken], tag="sum/consents", reveals=Reveals.NODE):
    """Store these consents to being left out of a run's sums, by the ids of their sites."""

    run: str
    consents: dict[str, str]
    renewals: tuple[_Renewal, ...] = ()
    stance: _ToldStance | None = None
    """Only for the leader."""
    is_transient: bool = False
    """See RunPlace. All are told, since any of them may lead once the sender is lost."""
    wait: SiteWait | None = None
    """This and the rest come only from the leader."""
    is_newcomer: bool = False
    """Whether the receiver stays out of the sums until it consents."""
    left_out_by: tuple[str, ...] = ()
    """The names of the sites whose operators have consented in the receiver's place."""


@dataclass(frozen=True, slots=True)
class RunPlace:
    """A node's place in its run, as the exchange needs it."""

    members: Callable[[], Iterable[Peer]]
    """The linked nodes of the run."""
    leader: Callable[[], str | None]
    """The id of the node that leads the sums, which may be this one; None while there is none."""
    folder: Path | None = None
    """The folder of the run, in which the operator stores consents. None at a server that adds nothing."""
    shown_folder: str = ""
    """The folder as `p2pfl leave-out` takes it."""
    name_of: Callable[[str], str] | None = None
    """The name of a site by its id, if the node knows a better one than that of its peer."""
    is_transient: bool = False
    """Whether this site would have another id after a restart, so that a wait for it would never end."""
    is_dialled: bool = False
    """Whether the others link to this node by themselves, as to a server, and so may take long after its outage."""


@dataclass(slots=True)
class _Contact:
    """The news that has passed over one link."""

    link: object
    held: set[str] = field(default_factory=set)  # the consents that the peer has
    stance: SiteStance | None = None
    is_transient: bool = False
    offered: tuple[object, PassConsents] | None = None  # the state at the last look, and its news without consents
    sending: asyncio.Task[None] | None = None
    unheeded: PassConsents | None = None  # the peer's last news, until this node knows the peer as its leader


class ConsentExchange:
    """The role that keeps the rule of its node up to date. The node that leads asks it for the `plan` of each sum."""

    def __init__(self, node: Node, rule: AbsenceRule, place: RunPlace) -> None:
        self.rule = rule
        self.left_out_by = () if place.folder is None else read_left_out_by(place.folder)
        """The names of the sites that have gone on without this one, although it had not consented."""
        self._node = node
        self._place = place
        self._clock = asyncio.get_running_loop().time
        self._contacts: dict[str, _Contact] = {}
        self._renewals: dict[str, _Renewal] = {}  # by the old id
        self._heard = 0  # rises with all that may change a plan, besides the rule's own version
        self._plan: tuple[object, MemberPlan] | None = None
        self._saved: object = None  # so each start saves, by which `p2pfl leave-out` finds the present run
        self._read_at = -math.inf
        self._announced: dict[str, SiteWait] = {}  # by source, the oldest first
        self._pending: tuple[SiteWait, float] | None = None  # the leader's own wait, and when it has begun
        self._wait: SiteWait | None = None
        self._author: str | None = None  # the leader that has told the wait
        self._told: SiteAwaited | None = None  # the last wait that people were told of, until they hear of its end
        self._calm_at = -math.inf  # from then on, the silence of a new leader means that nothing waits
        self._relinked: set[str] = set()  # the sites that have had a link since this node last had none
        self._redialled_at = math.inf  # by then, each site that runs has dialled again
        self._newcomers: frozenset[str] = frozenset()
        self._warned: set[type] = set()
        self._task: asyncio.Task[None] | None = None
        rule.consents.site = "" if place.folder is None else rule.site
        self._renew_own_key()
        self.read_folder()

    def open(self) -> None:
        """Begin the exchange on a node that runs. It ends with `close`, or when the node stops."""
        self._node.add(self)
        self._task = self._node.spawn(self._spread(self._node))

    def close(self) -> None:
        """End the exchange, so that the node can enter another run."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
            self._node.remove(self)

    # -- for the leader ----------------------------------------------------------------------------------------------

    def plan(self, present: Collection[str]) -> MemberPlan:
        """The list that these sites accept. `Node.notify_change` follows whatever changes it."""
        key = (frozenset(present), self.rule.version, self._heard)
        if self._plan is None or self._plan[0] != key:
            self._plan = key, planned(present, self._objection_of)
        return self._plan[1]

    @property
    def stances(self) -> dict[str, SiteStance]:
        """This site's own, and those that others have told it, by id."""
        told = {site: each.stance for site, each in self._contacts.items() if each.stance is not None}
        return told | {self.rule.site: self.rule.stance}

    def is_transient(self, site: str) -> bool:
        """Whether a site without consent has said so; see RunPlace."""
        return site in self._contacts and self._contacts[site].is_transient

    def needs_whole_list(self, members: Collection[str]) -> bool:
        """Whether one of these members would refuse to go on after a loss; see `AbsenceRule.needs_whole_list`."""
        listed = set(members)
        return not all(self._stance_of(site).excused(site, self._held_by(site)) >= listed for site in members)

    def announce(self, plan: MemberPlan | None, step: str = "", *, source: str = "round") -> None:
        """Tell all sites if this plan has to wait, and its newcomers that they stay out. None: nothing waits.

        `step`: words such as "round 12". A wait is told only once it has lasted some seconds. `source`: keeps apart
        the waits of roles that lead sums side by side; the sites are told of the oldest.
        """
        own = None if plan is None else SiteWait.of(plan, step, self.name_of)
        if own is None:
            self._announced.pop(source, None)
        else:
            self._announced[source] = own
        wait = next(iter(self._announced.values()), None)
        newcomers = self._newcomers if plan is None else plan.newcomers
        if (wait, newcomers) == (self._pending and self._pending[0], self._newcomers):
            return
        since = self._clock() if self._pending is None else self._pending[1]
        self._pending = None if wait is None else (wait, since)
        self._newcomers = newcomers
        self._node.notify_change()

    def _objection_of(self, site: str, members: frozenset[str]) -> ListObjection | None:
        stance = self._stance_of(site)
        is_new = not stance.founders and self.rule.stance.founders
        if is_new and site not in self.rule.consents.signatures:  # it would take any list for its founders
            return ListObjection(newcomers=frozenset({site}))
        return stance.objection(site, members, self._held_by(site))

    def _stance_of(self, site: str) -> SiteStance:
        """A founder that has not stored the first list, or not told it yet, is held to it all the same."""
        own = self.rule.stance
        contact = self._contacts.get(site)
        told = own if site == self.rule.site else (contact and contact.stance) or SiteStance()
        if told.founders or site not in own.founders:
            return told
        return replace(told, founders=own.founders, steady=own.steady)

    def _held_by(self, site: str) -> set[str]:
        if site == self.rule.site:
            return set(self.rule.consents.signatures)
        return self._contacts[site].held if site in self._contacts else set()

    # -- for people --------------------------------------------------------------------------------------------------

    @property
    def awaited(self) -> SiteAwaited | None:
        """The present wait of the run; None if no missing site holds it up."""
        return None if self._wait is None else self._wait.told(self._place.shown_folder)

    @property
    def awaited_names(self) -> dict[str, str]:
        """The sites of `awaited`, by id."""
        return {} if self._wait is None else self._wait.awaited

    def name_of(self, site: str) -> str:
        """The name of a site, also of one that has not been linked since this node has started."""
        is_named = site == self._node.id and not site.startswith(self._node.name)
        name = self._node.name if is_named else (self._place.name_of or self._peer_name)(site)
        return self.rule.consents.names.get(site, name) if site.startswith(name) else name

    def _peer_name(self, site: str) -> str:
        return self._node.name if site == self._node.id else self._node.peer(site).name

    def _show(self, wait: SiteWait | None) -> None:
        if wait is not None:
            self._calm_at = -math.inf
        elif self._author != self._place.leader():
            self._calm_at = self._clock() + 2 * _QUIET_SECONDS
        self._author = self._place.leader()
        if wait == self._wait:
            return
        self._wait = wait
        if wait is not None:  # `p2pfl leave-out` takes these names, also before this site's first sum
            if founders := self.rule.stance.founders:
                self.rule.consents.names |= {site: name for site, name in wait.awaited.items() if site in founders}
            else:
                self.rule.consents.names = dict(wait.awaited)
        awaited = self.awaited
        # Neither a new leader nor each operator's consent is worth a line. The status says who has yet to act.
        told = self._told and (self._told.step, self._told.sites, self._told.reason)
        if awaited is not None and (awaited.step, awaited.sites, awaited.reason) != told:
            self._told = awaited
            self._node.emit(awaited)
        self._node.notify_change()

    @property
    def _end_is_untold(self) -> bool:
        return self._told is not None and self._wait is None and self._author is not None

    def _tell_end(self) -> None:
        if self._told is not None and self._end_is_untold and self._clock() >= self._calm_at:
            self._node.emit(SiteWaitEnded(f"the run no longer waits for {joined(self._told.sites)}"))
            self._told = None

    def _warn_once(self, *, is_newcomer: bool, left_out_by: Collection[str]) -> None:
        events: list[NewcomerWaits | SiteWasLeftOut] = []
        if is_newcomer:
            events.append(NewcomerWaits(self._place.shown_folder))
        if left_out_by:
            events.append(SiteWasLeftOut(tuple(plain(name[:100]) for name in left_out_by)))
        for event in events:
            if type(event) not in self._warned and not self.rule.has_consented:
                self._warned.add(type(event))
                self._node.emit(event)
                if isinstance(event, SiteWasLeftOut):
                    self._note_left_out(event.sites)

    def _note_left_out(self, sites: tuple[str, ...]) -> None:
        self.left_out_by = sites
        if self._place.folder is not None:
            with suppress(OSError):  # a full disk must not stop the run, and the status has the names too
                store_left_out_by(self._place.folder, sites)

    # -- the exchange ------------------------------------------------------------------------------------------------

    async def _spread(self, node: Node) -> None:
        """Pass on what is new, until this is cancelled."""
        try:
            while True:
                looked = node.changes
                if self._clock() >= self._read_at + _POLL_SECONDS:
                    self.read_folder()
                self._note_links()
                self._show_own_wait()
                self._tell_end()
                for peer in self._place.members():
                    self._offer(peer)
                await self._save()
                await change_by(node, looked, self._next_look)
        except LinkClosed:  # the node has stopped
            pass
        finally:
            for contact in self._contacts.values():
                if contact.sending is not None:
                    contact.sending.cancel()

    @property
    def _leads(self) -> bool:
        return self._place.leader() == self._node.id

    @property
    def _next_look(self) -> float:
        poll = self._read_at + _POLL_SECONDS if self._has_operator else math.inf
        if self._end_is_untold:
            poll = min(poll, self._calm_at)
        is_due = self._leads and self._pending is not None and self._pending[0].safe() != self._wait
        return min(poll, self._tellable_at) if is_due else poll

    def _note_links(self) -> None:
        linked = {peer.id for peer in self._place.members()}
        if not linked:
            self._relinked = set()
        elif not self._relinked:
            self._redialled_at = self._clock() + self._node.settings.backoff_most_seconds + _QUIET_SECONDS
        self._relinked |= linked

    @property
    def _tellable_at(self) -> float:
        """The time from which the leader's own wait is told, with its advice that cannot be undone."""
        if self._pending is None:
            return math.inf
        wait, since = self._pending
        may_be_redialling = self._place.is_dialled and not self._relinked >= wait.awaited.keys() - {self._node.id}
        return max(since + _QUIET_SECONDS, self._redialled_at if may_be_redialling else -math.inf)

    @property
    def _has_operator(self) -> bool:
        """Whether somebody may store a consent now. On virtual time, needless polls would make a long wait slow."""
        if self._place.folder is None:
            return False
        if not getattr(self._node.transport, "in_process", False):
            return True
        is_watched = math.isfinite(self._node.settings.report_seconds)  # a simulation reports no waits
        return is_watched and (self._wait is not None or bool(self._warned))

    def read_folder(self) -> None:
        """Take the consents that the operator has stored."""
        self._read_at = self._clock()
        if self._place.folder is None:
            return
        version = self.rule.version
        sites = read_left_out(self._place.folder)
        if OWN in sites:
            self.rule.consent()
        self.rule.leave_out(sites - {OWN})
        if self.rule.version != version:
            self._node.notify_change()

    def _show_own_wait(self) -> None:
        if not self._leads:
            self._announced.clear()
            self._pending = None
            if self._author != self._place.leader():  # a new leader without a wait says nothing
                self._show(None)
            self._heed_leader()
            return
        is_lasting = self._clock() >= self._tellable_at
        self._show(self._pending[0].safe() if self._pending and is_lasting else None)
        self._warn_once(is_newcomer=self._node.id in self._newcomers, left_out_by=self._left_out_by(self._node.id))

    def _heed_leader(self) -> None:
        """Tell what the leader has said. It says that once, maybe before a site that returns knows who leads."""
        contact = self._contacts.get(self._place.leader() or "")
        if contact is None or contact.unheeded is None:
            return
        news = contact.unheeded
        contact.unheeded = None
        self._show(None if news.wait is None else news.wait.safe())
        self._warn_once(is_newcomer=news.is_newcomer, left_out_by=news.left_out_by[:20])

    async def _save(self) -> None:
        """Store what a restart, or `p2pfl leave-out`, needs to know."""
        consents = self.rule.consents
        if len(consents.names) < len(self.rule.stance.founders):
            consents.names |= {site: self.name_of(site) for site in self.rule.stance.founders - consents.names.keys()}
        if self.rule.has_consented and not consents.is_passed_on:
            linked = [self._contact(peer) for peer in self._place.members()]
            consents.is_passed_on = bool(linked) and all(self.rule.site in each.held for each in linked)
        state = (self.rule.version, hash(frozenset(consents.names.items())), consents.is_passed_on)
        if state != self._saved:
            self._saved = state
            addresses = {site: self._node.members.address_of(site) for site in consents.names}
            consents.addresses |= {site: address for site, address in addresses.items() if address}
            await self.rule.save()

    def _contact(self, peer: Peer) -> _Contact:
        """A peer with another link may have restarted without its folder, so it gets everything again."""
        contact = self._contacts.get(peer.id)
        if contact is None or contact.link is not peer.active:
            contact = self._contacts[peer.id] = _Contact(peer.active)
            self._heard += 1
        return contact

    def _offer(self, peer: Peer) -> None:
        """Send a peer what it lacks. A run without consents or absences needs one message for each stance."""
        contact = self._contact(peer)
        if contact.sending is not None:
            return
        leader = self._place.leader()
        mark = (self.rule.version, self._heard, leader, self._wait, self._newcomers)
        if contact.offered is not None and contact.offered[0] == mark:
            return
        news = self._news_for(peer, contact, leader)
        last = PassConsents(self.rule.run, {}) if contact.offered is None else contact.offered[1]
        contact.offered = mark, replace(news, consents={})
        if news != last:
            contact.sending = self._node.spawn(self._send(peer, contact, news))

    def _news_for(self, peer: Peer, contact: _Contact, leader: str | None) -> PassConsents:
        signatures, leads = self.rule.consents.signatures, leader == self._node.id
        # Others' consents go over a new link, to the leader and from it. If all passed on all, that would be cubic.
        passes_on = leads or peer.id == leader or contact.offered is None
        sites = (signatures.keys() if passes_on else signatures.keys() & {self.rule.site}) - contact.held
        news = PassConsents(self.rule.run, {site: signatures[site] for site in sorted(sites)})
        is_transient = self._place.is_transient and not self.rule.has_consented
        news = replace(news, renewals=tuple(self._renewals.values()), is_transient=is_transient)
        stance = self.rule.stance
        if peer.id == leader and stance != SiteStance():
            return replace(news, stance=_ToldStance.of(stance))
        if leads:
            is_newcomer = peer.id in self._newcomers
            # A site that has just returned is on its way, and must not be asked to start itself.
            wait = None if self._wait is None or peer.id in self._wait.awaited else self._wait
            return replace(news, wait=wait, is_newcomer=is_newcomer, left_out_by=self._left_out_by(peer.id))
        return news

    def _left_out_by(self, site: str) -> tuple[str, ...]:
        """Empty unless the site has missed a sum."""
        own = self.rule.stance
        if site not in own.founders or (site in own.steady and not self.rule.has_consented):
            return ()
        return tuple(sorted(self.name_of(other) for other, each in self.stances.items() if site in each.left_out))

    async def _send(self, peer: Peer, contact: _Contact, news: PassConsents) -> None:
        """Repeat the news until the peer has it, or its link is gone."""
        pause = 0.25
        while peer.active is contact.link and peer.connected:
            with suppress(LinkError, RemoteError):  # RemoteError: its role is yet to come
                if (await peer.ask(news)).is_taken:
                    contact.held.update(news.consents)
                    self._heard += 1
                    break
            await asyncio.sleep(pause)
            pause = min(2 * pause, _MAX_RETRY_SECONDS)
        contact.sending = None
        self._node.notify_change()

    @PassConsents.handler
    async def take(self, news: PassConsents, peer: Peer) -> ConsentsTaken:
        if news.run != self.rule.run:
            return ConsentsTaken(is_taken=False)
        contact = self._contact(peer)
        contact.is_transient = news.is_transient
        self.rule.hear(news.consents)
        contact.held.update(news.consents.keys() & self.rule.consents.signatures.keys())
        for renewal in news.renewals:
            self._hear_renewal(renewal)
        if news.stance is not None:
            contact.stance = news.stance.opened()
        contact.unheeded = news
        self._heed_leader()
        self._heard += 1
        await self._save()  # before the answer, since a site that retires leaves once all have its consent
        self._node.notify_change()
        return ConsentsTaken(is_taken=True)

    # -- renewed keys ------------------------------------------------------------------------------------------------

    def _renew_own_key(self) -> None:
        signer = self.rule.signer
        if isinstance(signer, IdentitySigner) and (own := signer.identity.succession) is not None:
            acceptance = signer.sign(_acceptance_of(own.old_key))
            self._hear_renewal(_Renewal(own.old_key, own.new_key, own.signature, acceptance))

    def _hear_renewal(self, renewal: _Renewal) -> None:
        old, new = peer_id_of(renewal.old_key), peer_id_of(renewal.new_key)
        if old in self._renewals or (old not in self.rule.stance.founders and new != self.rule.site):
            return
        is_accepted = self.rule.signer.verifies(new, _acceptance_of(renewal.old_key), renewal.acceptance)
        if is_accepted and Succession(renewal.old_key, renewal.new_key, renewal.signature).valid:
            self._renewals[old] = renewal
            self.rule.rename(old, new)


def exchange_of(node: Node) -> ConsentExchange | None:
    """The exchange of the run that a node is in; None if that run has no rule on absences."""
    return next((role for role in node.roles if isinstance(role, ConsentExchange)), None)


def _acceptance_of(old_key: bytes) -> bytes:
    return b"p2pfl renewed founder v1\0" + old_key
