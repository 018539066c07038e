"""Connects a host's AccessGuard to its folder and its allow file, and holds a course to the host's invitation."""

import asyncio
import logging
import re
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from p2pfl.consensus.voter_chain import chained_name
from p2pfl.course.shape import CourseShape
from p2pfl.crypto.identity import peer_id_of
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import ConfigError, NotAdmitted, UntrustedPeer
from p2pfl.formats.invitations import names_only_inviter
from p2pfl.host.access_files import ACCESS, AccessFiles, NodeCard
from p2pfl.host.link_options import IdentityOptions
from p2pfl.link.successors import Successors
from p2pfl.link.trust import AllowList
from p2pfl.node.access.access_list import Entry
from p2pfl.node.access.guard import AccessGuard
from p2pfl.node.credentials.invitation import network_secret, shared_key
from p2pfl.node.node import Node

__all__ = ["SiteAccess", "access_of", "appoint_managers", "new_run"]

log = logging.getLogger("p2pfl.app")
_LOOK_SECONDS = 0.25
_STEADY_LOOKS = 3  # an editor may just be saving the allow file; still sooner than Revocation, which gives no reason
_MAX_NAMES = 1000
_ASK_ELSEWHERE = "name another node with --peers, or ask for a new invitation"
_NUMBERED_RUN = re.compile(r"[0-9a-f]+-([0-9]{1,12})")


@dataclass(frozen=True)
class _ToldTopology:
    managers: tuple[str, ...] = ()
    open: bool = False


@dataclass(frozen=True)
class _ToldCourse:
    topology: _ToldTopology = field(default_factory=_ToldTopology)
    course: dict[str, object] = field(default_factory=dict)
    privacy: dict[str, object] = field(default_factory=dict)
    compress: dict[str, object] = field(default_factory=dict)


def new_run() -> str:
    """The name of a new run. It ends with a number that is higher than those of all runs that began in this folder.

    An invitation names the lowest number that it accepts, and the author's signature covers the name.
    """
    earlier = (card.since for card in AccessFiles.cards(ACCESS) if card.id == card.author)
    return f"{chained_name()}-{max(int(time.time()), max(earlier, default=0) + 1)}"


def _number_of(run: str) -> int:
    return int(found[1]) if (found := _NUMBERED_RUN.fullmatch(run)) else 0


def access_of(node: Node) -> SiteAccess | None:
    """The SiteAccess of a node; None unless it runs on a host."""
    return next((role for role in node.roles if isinstance(role, SiteAccess)), None)


def appoint_managers(node: Node, author: str, course: str, run: str = "") -> None:
    """Let the author of a course, given as JSON, and its `topology.managers` invite and remove. Raises NotAdmitted."""
    if (access := access_of(node)) is not None:
        try:
            told = msgspec.json.decode(course, type=_ToldCourse)
        except msgspec.DecodeError:  # the reader of the course reports that
            return
        access.appoint(author, told.topology.managers, run, CourseShape(told))


class SiteAccess:
    """The guard of a node on a host, with its files. It adds itself and the guard to the node."""

    def __init__(
        self, node: Node, options: IdentityOptions, relays: tuple[str, ...] = (), access: Path = ACCESS
    ) -> None:
        key, invitation = network_secret(options.network_key)
        personal = self._personal = None if invitation is None else invitation.personal
        shared = personal.shared if personal else shared_key(key).peer_id if key else ""
        card, folder = NodeCard(node.id, options.network, shared), access.absolute()
        cards = AccessFiles.cards(folder, node.id)
        stored = (old for old in cards if (old.network, old.shared) == (card.network, shared))
        self._invitation, self._author = invitation, ""  # the author whose courses the invitation accepts
        if invitation is not None:
            self._author = personal.author if personal else invitation.author or invitation.hub
            card = replace(card, author=self._author, managers=(invitation.hub,))
        card = replace(next(stored, card), relays=relays)
        self._card = replace(card, identity=str(options.identity or ""), network_key=str(options.network_key or ""))
        self._node, self._options, entries = node, options, self._card.access_list()
        self._files = AccessFiles(folder, entries.scope)
        entries.witness(self._files.read())
        self._guard = AccessGuard(node, entries)
        self._unsaved: list[Entry] = []
        self._guard.keep = self._unsaved.extend
        self._guard.is_new = self._is_new
        self._has_course = self._card.digest != ""
        self._successors = Successors(options.known_peers.with_name("successors"))
        self._allow = None if options.allow_file is None else AllowList(options.allow, file=options.allow_file)
        self._looks: deque[frozenset[str]] = deque(maxlen=_STEADY_LOOKS)
        self._allowed = self._card.allowed
        self._since, self.run = self._card.since, ""  # `run` is empty until the node has a course
        self._looked = False  # whether the node has run
        self._admits = False  # whether newcomers need no other node than this one
        self._trouble = ""
        self.known_names: Callable[[], Mapping[str, str]] = dict
        """Gives the names of further nodes by id, so that `p2pfl remove` also finds one that is gone."""
        node.add(self)

    def check(self, author: str, run: str, sender: str) -> None:
        """Raise NotAdmitted if this node's invitation is for another author than that of a run, or for later runs."""
        if (invitation := self._invitation) is None:
            return
        if sender == invitation.hub and names_only_inviter(invitation):
            self._author = author
        self._check_author(author)
        if _number_of(run) < invitation.since:
            raise NotAdmitted(f"the offered course is older than the invitation; {_ASK_ELSEWHERE}")

    def _check_author(self, author: str) -> None:
        if author not in self._successors.ids_of(self._author):
            other = f"the invitation is for a course of {self._author[:10]}, not of {author[:10]}"
            raise NotAdmitted(f"{other}; {_ASK_ELSEWHERE}")

    def appoint(self, author: str, managers: tuple[str, ...], run: str, shape: CourseShape) -> None:
        """Take the managers from a course. Raises NotAdmitted if a personal invitation is for another author's."""
        if self._personal and author != self._node.id:
            self._check_author(author)
        self._has_course = self._looked = True
        self._since, self.run, self._admits = _number_of(run), run, shape.is_hubless
        self._guard.entries.appoint(author, managers)
        self._guard.entries.witness(self._files.read(again=True))  # before any link is judged
        if author == self._node.id:
            self._sign_for_old_key()
        self._guard.appoint(author, managers)
        self._save([], self._card_now(len(self._node.peers)))  # at once, because invitations are made from it

    def follow(self, founder: str, managers: tuple[str, ...]) -> None:
        """Take the managers from a federation, whose founder may have changed since this node's invitation."""
        self._author = founder
        self.appoint(founder, managers, "", CourseShape({}))

    def finish(self) -> None:
        """Note that the run is over, so that later invitations do not accept it."""
        self._since += bool(self.run)

    async def watch(self) -> NotAdmitted:
        """Follow the folder and the allow file, until this site is barred."""
        following = asyncio.create_task(self._follow())
        try:
            return await self._guard.barred()
        finally:
            following.cancel()

    def close(self) -> None:
        """Store what is left, and note that the node has stopped."""
        self._save(self._unsaved, replace(self._card_now(None) if self._looked else self._card, links=None))

    async def _follow(self) -> None:
        self._looked = True
        while True:
            self._guard.learn(self._files.read())
            self._follow_allow_file()
            unsaved, card = self._unsaved[:], self._card_now(len(self._node.peers))
            if (unsaved or card != self._card) and await asyncio.to_thread(self._save, unsaved, card):
                del self._unsaved[: len(unsaved)]
            await asyncio.sleep(_LOOK_SECONDS)

    def _is_new(self) -> bool:
        if self._personal:
            return self._node.id not in self._guard.entries.invitations.get(self._personal.voucher, ())
        return not self._has_course

    def _sign_for_old_key(self) -> None:
        """Repeat what this node has signed before it renewed its key, as only the author's word removes a manager."""
        signer, entries = self._node.transport.signer, self._guard.entries
        if isinstance(signer, IdentitySigner) and (renewal := signer.identity.succession) is not None:
            old = peer_id_of(renewal.old_key)
            self._guard.sign(entries.unsettled(each for each in entries.removals if each.remover == old))

    def _follow_allow_file(self) -> None:
        """Remove the sites that a manager has taken off its allow file, and take that back if it lists them again."""
        guard, own, path = self._guard, self._node.id, str(self._options.allow_file)
        if self._allow is None or own not in guard.entries.managers:
            return
        try:
            self._allow.reload()
            ids = frozenset(new for old in self._allow.ids for new in self._successors.ids_of(old))
            self._looks.append(ids)
        except ConfigError, UntrustedPeer:  # the trust policy reports that, and a damaged file removes nobody
            self._looks.clear()
            return
        if self._looks.count(ids) < _STEADY_LOOKS:
            return
        for peer in sorted(set(self._allowed.get(path, ())) - ids):
            if guard.entries.may_remove(own, peer) and not guard.bars(peer):
                guard.remove(peer, listed=True)
        dropped = {old.peer for old in guard.entries.removals if old.remover == own and old.listed and not old.undone}
        for peer in sorted(dropped & ids):
            if guard.entries.may_remove(own, peer):
                guard.remove(peer, undone=True)
        self._allowed = {path: tuple(sorted(ids))}

    def _card_now(self, links: int | None) -> NodeCard:
        node, entries, card = self._node, self._guard.entries, self._card
        if not self._has_course and node.id not in entries.managers:
            return card
        card = replace(card, author=entries.author, managers=tuple(sorted(entries.managers)), digest=entries.digest)
        card = replace(card, adopted=tuple(sorted(entries.adopted)))
        if node.id not in entries.managers:
            return replace(card, links=None, since=self._since, addresses=node.given_addresses * self._admits)
        names = {**self.known_names(), **{member.id: member.name for member in node.members}}
        names = card.names | {peer: name for peer, name in names.items() if peer != node.id}
        names = dict(list(names.items())[-_MAX_NAMES:])
        seated = {member.id: seat for member in node.members if (seat := node.members.seat_of(member.id)) is not None}
        seats = {peer: seat for peer, seat in (card.seats | seated).items() if peer in names or peer == node.id}
        card = replace(card, names=names, seats=seats, since=self._since, unconfirmed=tuple(self._guard.unconfirmed))
        return replace(card, addresses=node.given_addresses, allowed=self._allowed, links=links)

    def _save(self, entries: list[Entry], card: NodeCard) -> bool:
        """Write statements, and the card if it matters. False: that has failed, which is logged once."""
        known = self._guard.entries
        try:
            self._files.write(entries)
            invites = card.addresses or card.relays or card.id in card.managers
            if card != self._card and (known or invites or len(card.managers) > 1):
                changed = (card.managers, card.since) != (self._card.managers, self._card.since)
                self._files.leave(card, durable=bool(entries) or changed)
        except OSError as error:
            if known and self._trouble != str(error.strerror):
                self._trouble = str(error.strerror)
                log.warning("invitations and removals cannot be stored (%s); a restarted node asks its peers", error)
            return False
        self._card = card
        return True
