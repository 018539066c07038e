"""The members of a federation: their signed profiles, their names, and who is the founder."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import msgspec

from p2pfl.crypto.identity import is_peer_id
from p2pfl.node.access.guard import AccessGuard
from p2pfl.node.node import Node
from p2pfl.studies.jobs import DataOffer, SignedText, SiteView
from p2pfl.studies.site_file import SiteFile
from p2pfl.studies.store import load, save
from p2pfl.text import one_line

__all__ = ["Federation", "MemberProfile"]

_MAX_MEMBERS = 1000


class MemberProfile(msgspec.Struct, frozen=True):
    """What a member tells all others. They pass it on, so that an absent site is known too."""

    number: int = 0
    name: str = ""
    offers: tuple[DataOffer, ...] = ()
    vote: str = ""
    """The id that it wants as the founder."""
    managers: tuple[str, ...] | None = None
    """Only the founder's count."""
    former_founders: tuple[str, ...] = ()
    """Their invitations stay valid."""


class _Kept(msgspec.Struct):
    founder: str
    managers: tuple[str, ...] | None = None
    former_founders: tuple[str, ...] = ()
    profiles: dict[str, SignedText] = {}
    addresses: dict[str, list[str]] = {}  # of all that this node has been linked to


class Federation:
    """One member's knowledge of all others. It survives a restart."""

    def __init__(self, node: Node, site: SiteFile, file: Path, appoint: Callable[[str, tuple[str, ...]], None]) -> None:
        """`appoint` tells the node's guard the founder, and who else may invite."""
        assert isinstance(node.guard, AccessGuard) and node.transport.signer is not None, "a site has both"
        self._node, self._site, self._file, self._appoint = node, site, file, appoint
        self._entries, self.signer = node.guard.entries, node.transport.signer
        self.kept = load(file, _Kept) or _Kept(self._entries.author or node.id)
        self.profiles = {member: each.read(MemberProfile) for member, each in self.kept.profiles.items()}
        self._saved, self._appointed = b"", tuple[str, ...]()

    @property
    def invited(self) -> dict[str, str]:
        """The founder and those with a personal invitation, each with a name that a manager has signed."""
        kept, entries = self.kept, self._entries
        names = {each: self.profiles.get(each, MemberProfile()).name for each in (kept.founder, *kept.former_founders)}
        names |= {each: voucher.name for voucher, holders in entries.invitations.items() for each in holders}
        return {member: name for member, name in names.items() if member not in entries.barred}

    @property
    def members(self) -> set[str]:
        """Those too that have come by a shared invitation."""
        return {self._node.id, *self.invited, *self.kept.addresses} - self._entries.barred.keys()

    def ids_of(self, listed: Collection[str]) -> set[str]:
        """The ids for a list in site.toml. A name that two members have stands for neither."""
        invited = self.invited
        unique = {name for name, count in Counter(invited.values()).items() if count == 1 and not is_peer_id(name)}
        return {*filter(is_peer_id, listed), *(each for each, name in invited.items() if name in unique & {*listed})}

    def name_of(self, member: str) -> str:
        """A name for people. One that the member has only given itself comes with its id."""
        if (name := self.invited.get(member)) and self.ids_of([name]):
            return one_line(name[:60])
        return one_line(f"{self.profiles.get(member, MemberProfile()).name[:60]} ({member[:10]})").strip()

    def is_online(self, member: str) -> bool:
        """Whether it is linked to this node, or is this node."""
        return member == self._node.id or any(peer.id == member for peer in self._node.peers)

    def views(self) -> list[SiteView]:
        """All members that have told of themselves, by name."""
        views = (
            SiteView(each, self.name_of(each), self.is_online(each), each == self._node.id, self.profiles[each].offers)
            for each in self.members & self.profiles.keys()
        )
        return sorted(views, key=lambda view: view.name)

    def offers(self, data: str) -> dict[str, DataOffer]:
        """The offers of these data by the id of the site, in the order of `views`."""
        return {view.id: offer for view in self.views() for offer in view.offers if offer.name == data}

    def learn(self, profiles: Iterable[SignedText]) -> None:
        """Keep the profiles that are newer. Raises CourseError for a forged one."""
        for signed in profiles:
            known = self.profiles.get(signed.author)
            if signed != self.kept.profiles.get(signed.author) and (known or len(self.profiles) < _MAX_MEMBERS):
                profile = signed.read(MemberProfile, self.signer)
                if known is None or profile.number > known.number:
                    self.profiles[signed.author], self.kept.profiles[signed.author] = profile, signed

    def refresh(self, offers: tuple[DataOffer, ...]) -> bool:
        """Link to all members, follow the founder, and sign this one's profile. Returns whether anything is new."""
        node, kept = self._node, self.kept
        for member in node.members:
            if member.id != node.id:
                node.dialler.want_peer(member)
                if self.is_online(member.id):
                    kept.addresses[member.id] = node.relay.places(member) or kept.addresses.get(member.id, [])
        self._follow_founder()
        old, vote = self.profiles.get(node.id, MemberProfile()), min(self.ids_of([self._site.founder]), default="")
        managers = kept.managers if kept.founder == node.id else None
        if (new := MemberProfile(old.number, node.name, offers, vote, managers, kept.former_founders)) != old:
            self.learn([SignedText.of(msgspec.structs.replace(new, number=old.number + 1), self.signer)])
        if is_new := (content := msgspec.json.encode(kept)) != self._saved:
            save(self._file, content)
            self._saved = content
        return is_new

    def _follow_founder(self) -> None:
        kept = self.kept
        voters = {kept.founder, *(kept.managers or ())} - self._entries.barred.keys()
        votes = Counter(self.profiles[each].vote for each in voters & self.profiles.keys())
        for chosen in voters - {kept.founder}:
            if 2 * votes[chosen] > len(voters):
                kept.founder, kept.former_founders = chosen, tuple(sorted({*kept.former_founders, kept.founder}))
        if kept.founder == self._node.id:
            listed = self._site.managers
            inherited = kept.managers if listed is None and kept.former_founders else None
            kept.managers = inherited or tuple(sorted(self.ids_of(listed or ())))
        elif (told := self.profiles.get(kept.founder)) and told.managers is not None:
            kept.managers, kept.former_founders = told.managers, told.former_founders
        appointed = (kept.founder, *(kept.managers or ()), *kept.former_founders)
        if kept.managers is not None and appointed != self._appointed:
            self._appointed = appointed
            self._appoint(kept.founder, appointed[1:])
