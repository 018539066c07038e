"""The members of a federation: their signed profiles, their names, and who is the founder.

Only the founder says who votes on its successor. If others could add voters, one of them could make up a majority.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

import msgspec

from p2pfl.crypto.identity import is_peer_id
from p2pfl.node.access.guard import AccessGuard
from p2pfl.node.node import Node
from p2pfl.studies.jobs.jobs import DataOffer, SignedText, SiteView
from p2pfl.studies.jobs.store import load, save
from p2pfl.studies.sites.site_file import SiteFile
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
    voters: tuple[str, ...] = ()
    """The sites that vote if there are no managers. Only the founder's count."""
    adopted: tuple[str, ...] = ()
    """The keys of the invitations that outlast the removal of a former founder. Only the founder's count."""


class _Kept(msgspec.Struct):
    founder: str
    managers: tuple[str, ...] | None = None
    former_founders: tuple[str, ...] = ()
    profiles: dict[str, SignedText] = {}
    addresses: dict[str, list[str]] = {}  # of all that this node has been linked to
    voters: tuple[str, ...] = ()
    adopted: tuple[str, ...] = ()


class Federation:
    """One member's knowledge of all others. It survives a restart."""

    def __init__(self, node: Node, site: SiteFile, file: Path, appoint: Callable[[str, tuple[str, ...]], None]) -> None:
        """`appoint` tells the node's guard the founder, and who else may invite."""
        assert isinstance(node.guard, AccessGuard) and node.transport.signer is not None, "a site has both"
        self._node, self._site, self._file, self._appoint = node, site, file, appoint
        self._entries, self.signer = node.guard.entries, node.transport.signer
        self.kept = load(file, _Kept) or _Kept(self._entries.author or node.id)
        self.profiles = {member: each.read(MemberProfile) for member, each in self.kept.profiles.items()}
        self._saved, self._appointed = b"", tuple[object, ...]()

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

    @property
    def removed(self) -> Collection[str]:
        """Those whom a manager has removed."""
        return self._entries.barred.keys()

    @property
    def voters(self) -> set[str]:
        """The members of whom more than half can replace the founder, which is one of them."""
        kept = self.kept
        if kept.managers:
            return {kept.founder, *kept.managers} - self._entries.barred.keys()
        return {kept.founder, *kept.voters}  # only the founder shortens this list, or removals could make a majority

    def ids_of(self, listed: Collection[str]) -> set[str]:
        """The ids for a list in site.toml. A name that two members have stands for neither."""
        invited = self.invited
        unique = {name for name, count in Counter(invited.values()).items() if count == 1 and not is_peer_id(name)}
        return {*filter(is_peer_id, listed), *(each for each, name in invited.items() if name in unique & {*listed})}

    def name_of(self, member: str) -> str:
        """A name for people. One that the member has only given itself comes with its id."""
        invited = self.invited
        if (name := invited.get(member)) and (is_peer_id(name) or [*invited.values()].count(name) == 1):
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
        self._follow_founder(offers)
        old, vote = self.profiles.get(node.id, MemberProfile()), min(self.ids_of([self._site.founder]), default="")
        new = MemberProfile(old.number, node.name, offers, vote, former_founders=kept.former_founders)
        if kept.founder == node.id:
            new = msgspec.structs.replace(new, managers=kept.managers, voters=kept.voters, adopted=kept.adopted)
        if new != old:
            self.learn([SignedText.of(msgspec.structs.replace(new, number=old.number + 1), self.signer)])
        if is_new := (content := msgspec.json.encode(kept)) != self._saved:
            save(self._file, content)
            self._saved = content
        return is_new

    def _follow_founder(self, offers: tuple[DataOffer, ...]) -> None:
        kept = self.kept
        if successor := self._elected():
            kept.former_founders = tuple(sorted({*kept.former_founders, kept.founder}))
            kept.founder = successor
            if successor == self._node.id and kept.voters:
                kept.adopted = self._used_invitations()
        if kept.founder == self._node.id:
            listed = self._site.managers
            inherited = kept.managers if listed is None and kept.former_founders else None
            kept.managers = inherited or tuple(sorted(self.ids_of(listed or ())))
            has_voters = self._site.outlive_founder or (kept.former_founders and kept.voters)
            kept.voters = self._voting_sites(offers) if has_voters else ()
        elif (told := self.profiles.get(kept.founder)) and told.managers is not None:
            kept.managers, kept.former_founders = told.managers, told.former_founders
            kept.voters = told.voters
            kept.adopted = told.adopted
        inviters = (*(kept.managers or ()), *kept.former_founders)
        if kept.managers is not None and (appointed := (kept.founder, inviters, kept.adopted)) != self._appointed:
            self._appointed = appointed
            self._entries.adopted = frozenset(kept.adopted)
            self._appoint(kept.founder, inviters)

    def _elected(self) -> str:
        """The member whom a majority wants in place of the founder; empty if there is none."""
        voters = self.voters
        present = voters - self._entries.barred.keys()
        votes = Counter(self.profiles[each].vote for each in present & self.profiles.keys())
        return next((each for each in present - {self.kept.founder} if 2 * votes[each] > len(voters)), "")

    def _used_invitations(self) -> tuple[str, ...]:
        """The keys of the invitations by which former founders have admitted the present members."""
        entries = self._entries
        used = (voucher for voucher, holders in entries.invitations.items() if holders)
        used = (voucher for voucher in used if voucher.inviter in self.kept.former_founders)
        return tuple(sorted(voucher.key for voucher in used if not entries.why_void(voucher)))

    def _voting_sites(self, offers: tuple[DataOffer, ...]) -> tuple[str, ...]:
        """At the founder: the sites with data that it has invited itself, and those that had a vote before.

        Anybody can claim to have data. So a new voter must offer one of the founder's data sets, where all see it.
        """
        kept, own = self.kept, self._node.id
        invitations = self._entries.invitations.items()
        admitted = {holder for voucher, holders in invitations if voucher.inviter == own for holder in holders}
        served = {offer.name for offer in offers}
        voters = set()
        for member in self.invited.keys() & self.profiles.keys():
            offered = {offer.name for offer in self.profiles[member].offers}
            shared = offered & served if served else offered
            if (member in admitted and shared) or (member in kept.voters and offered):
                voters.add(member)
        return tuple(sorted({own, *voters}))
