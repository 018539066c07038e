"""Signs invitations and removals in the name of this folder's node, whether it runs or not."""

import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accepted_last, hub_key, offered
from p2pfl.course.run_files import SITE_STATE
from p2pfl.crypto.identity import SEED_BYTES, Identity, is_peer_id
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import ConfigError, require
from p2pfl.host.access_files import ACCESS, AccessFiles, NodeCard
from p2pfl.node.access.access_list import AccessList, Entry
from p2pfl.node.credentials.invitation import (
    MAX_NAME_BYTES,
    HandshakeKeys,
    Invitation,
    Personal,
    network_secret,
    shared_key,
)
from p2pfl.node.credentials.statements import Admission, Removal, Voucher

__all__ = ["Signatory", "choose_card"]

_MIN_PREFIX = 6  # characters of an id
_WAIT_SECONDS = 5.0  # for a running node to notice a statement
_NO_MANAGER = "this node may not invite or remove; ask the course's author, or a node in topology.managers"
_NO_FOUNDER = (
    "this node may not invite or remove; ask the founder or a manager. After a vote, the successor may once its "
    "service has heard from more than half of the voters: try again when `p2pfl sites` shows them online"
)
_LIST = "`p2pfl invite --list` shows the sites"


def choose_card(identity: Path | None, *, founds: bool = False) -> NodeCard:
    """The card of this folder's node, a manager's if there is one. Raises UserError.

    `founds`: in a folder without a node, make the keys of the hub that `p2pfl host` will start.
    """
    cards = AccessFiles.cards(ACCESS)
    if identity is not None:
        wanted = Identity.load(identity).peer_id
        cards = [replace(card, identity=str(identity)) for card in cards if card.id == wanted]
        require(bool(cards), f"--identity: no node with {identity} has run in this folder; start it here first")
    cards = [card for card in cards if card.id in card.managers] or cards
    cards = [card for card in cards if card.links is not None] or cards
    if len(cards) > 1 and all(card.links is None for card in cards):
        cards = [card for card in cards if card.identity == str(HUB_IDENTITY)] or cards
    several = ", ".join(card.id[:10] for card in cards)
    require(len(cards) < 2, f"this folder has the nodes {several}; choose one with --identity and its key file")
    if cards:
        return cards[0]
    joined = not HUB_IDENTITY.exists() and accepted_last() is not None
    require(not joined, _refusal())
    has_hub = founds or HUB_IDENTITY.exists()
    require(has_hub, "no node has begun a course in this folder; run this command in the folder of the hub")
    hub, shared, before = Identity.load_or_create(HUB_IDENTITY).peer_id, shared_key(hub_key()).peer_id, offered()
    network, addresses = ("p2pfl", ()) if before is None else (before.network, (before.address,))
    return NodeCard(hub, network, shared, hub, (hub,), str(HUB_IDENTITY), str(HUB_KEY), addresses)


class Signatory:
    """The node of a card, as far as the commands need it. Its methods raise UserError."""

    def __init__(self, card: NodeCard) -> None:
        self.card = card
        self.entries: AccessList = card.access_list()
        self._files = AccessFiles(ACCESS, self.entries.scope)
        self.entries.witness(self._files.read())

    @property
    def unconfirmed(self) -> list[Removal]:
        """The removals by former managers that wait for the word of this node, if it is the author."""
        waiting = [*self.entries.held, *self.entries.unsettled(self.card.unconfirmed)]
        return waiting if self.card.id == self.entries.author else []

    def invite(self, name: str, expires: int, address: str, also: Sequence[str]) -> Invitation:
        """Make and store a personal invitation. `address`: this node's, if others can dial it."""
        signer, card = self._signer(), self.card
        fits = 0 < len(name.encode(errors="replace")) <= MAX_NAME_BYTES and name.isprintable() and name == name.strip()
        require(fits, f"--name is {name[:60]!r}; give 1 to {MAX_NAME_BYTES} printable bytes, without outer spaces")
        taken = any(voucher.name == name and self.is_valid(voucher) for voucher in self.entries.invitations)
        require(not taken, f"--name: {name} has an invitation; choose another name, or end it with `p2pfl remove`")
        key, _ = network_secret(Path(card.network_key) if card.network_key else None)
        if key is None:
            raise ConfigError("an invitation needs a network key; start the course with `p2pfl host` or --network-key")
        seed = signer.draw(SEED_BYTES)
        voucher = Voucher(Identity(seed).peer_id, card.id, name, expires).signed(signer, self.entries.scope)
        first, *others = [address, *also] if address else also
        personal = Personal(voucher, seed, card.shared, card.author, tuple(others), bool(address))
        invitation = Invitation(first, card.id, HandshakeKeys(*key.psks), card.network, personal, since=card.since)
        self._store([Admission(voucher)])
        return replace(invitation, relays=card.relays)

    def is_valid(self, voucher: Voucher) -> bool:
        """Whether an invitation admits a site, or still can."""
        expired = not self.entries.invitations[voucher] and 0 < voucher.expires < time.time()
        return not expired and not self.entries.why_void(voucher)

    def remove(self, site: str) -> list[Removal]:
        """Sign and store the removal of the site with this name or id. Gives none if it is out already."""
        signer, entries = self._signer(), self.entries
        peer, key, name = self._find(site)
        sentence = f"{site} is the course's author or a manager; only the author can remove a manager, and nobody"
        require(entries.may_remove(self.card.id, peer), f"{sentence} the author")
        standing = [old for old in entries.removals if not old.undone]
        if any((old.remover, old.peer, old.key) == (self.card.id, peer, key) for old in standing):
            return []
        draft = Removal(self.card.id, peer, key, name)
        confirmed = [replace(old, listed=False) for old in self.unconfirmed if old.site == draft.site]
        removals = entries.signed([draft, *confirmed], signer, time.time())
        self._store(removals)
        return removals

    def undo(self, site: str) -> list[Removal]:
        """Take back this node's own removal of a site. The author also takes back those of former managers."""
        signer, entries = self._signer(), self.entries
        own = [old for old in entries.removals if old.remover == self.card.id and not old.undone]
        own += self.unconfirmed
        chosen = [old for old in own if old.name == site] or [old for old in own if _begins(old.site, site)]
        require(bool(chosen), f"this node has not removed {site[:60]!r}; {_LIST}, and who has removed them")
        several = len({old.peer for old in chosen}) > 1
        require(not several, f"this node has removed several sites called {site}; give the id, as {_LIST}")
        sites = {old.site for old in chosen}
        undone = entries.signed((replace(old, undone=True) for old in own if old.site in sites), signer, time.time())
        self._store(undone)
        return undone

    def links_told(self) -> int | None:
        """Wait until the running node has the stored statements. Gives the number of its links; None: it is not up."""
        until = time.monotonic() + _WAIT_SECONDS
        while time.monotonic() < until:
            self.entries.add(self._files.read())
            for card in AccessFiles.cards(ACCESS, self.card.id):
                if card.links is None or card.digest == self.entries.digest:
                    return card.links
            time.sleep(0.05)
        return None

    def _find(self, site: str) -> tuple[str, str, str]:
        """The id, the invitation's key and the name of a site. A name in an invitation counts before a node's own."""
        invitations = self.entries.invitations
        invited = [(peer, each) for each, peers in invitations.items() for peer in peers or ("",)]
        known = {self.card.id: "", **dict.fromkeys(self.card.managers, ""), **self.card.names}
        known |= {old.peer: old.name for old in self.entries.removals if old.peer not in known}
        others = [(peer, "", name) for peer, name in known.items() if all(peer != holder for holder, _ in invited)]
        valid = [(peer, each.key, each.name) for peer, each in invited if self.is_valid(each)]
        void = [(peer, each.key, each.name) for peer, each in invited if not self.is_valid(each)]
        for group in (valid, others, void[::-1]):
            found = [each for each in group if site and (each[2] == site or _begins(each[0], site))]
            found = [each for each in found if each[0] not in self.entries.barred] or found[:1]
            ids = ", ".join(each[0][:10] or "an unused invitation" for each in found)
            require(len(found) < 2, f"{site} fits several sites: {ids}; give the id")
            if found:
                return found[0]
        require(is_peer_id(site), f"no site is called {site[:60]!r}; {_LIST}, or give all 52 characters of an id")
        return site, "", ""

    def _signer(self) -> IdentitySigner:
        card = self.card
        allowed = card.id in self.entries.managers and card.id not in self.entries.barred
        require(allowed, _refusal())
        for file in [Path(card.identity)] if card.identity else sorted(ACCESS.parent.glob("identity*.key")):
            if (identity := Identity.load(file)).peer_id == card.id:
                return IdentitySigner(identity)
        raise ConfigError(f"the key of the node {card.id[:10]} is not in this folder; name its file with --identity")

    def _store(self, entries: Sequence[Entry]) -> None:
        try:
            if not AccessFiles.cards(ACCESS, self.card.id):
                self._files.leave(self.card)
            self._files.write(entries)
        except OSError as error:
            raise ConfigError(f"{ACCESS} cannot be written ({error.strerror}); check its owner and the disk") from error
        self.entries.add(entries)


def _refusal() -> str:
    """The sentence for a node that is no manager. A standing site has no course, and so no author."""
    return _NO_FOUNDER if Path(SITE_STATE).is_dir() else _NO_MANAGER


def _begins(peer_id: str, start: str) -> bool:
    return len(start) >= _MIN_PREFIX and peer_id.startswith(start)
