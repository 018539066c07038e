"""The commands `p2pfl invite` and `p2pfl remove`, which admit sites to a course and put them out again."""

import re
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import date, datetime
from pathlib import Path

from p2pfl.course.hosting.node_process.network_access import (
    HUB_IDENTITY,
    HUB_PORT,
    accepted_last,
    address_for_others,
    new_invitation,
    offered,
    up_to_date,
)
from p2pfl.course.hosting.node_process.signatory import Signatory, choose_card
from p2pfl.course.run_files import SITE_STATE
from p2pfl.errors import ConfigError, require
from p2pfl.host.access_files import ACCESS, AccessFiles
from p2pfl.link.address import Address, parse_address
from p2pfl.link.tcp.interfaces import own_host
from p2pfl.node.credentials.invitation import HandshakeKeys, Invitation, network_secret
from p2pfl.node.credentials.statements import Removal
from p2pfl.terminal.options import Positional, Repeated
from p2pfl.terminal.parser import parse
from p2pfl.text import aligned

__all__ = ["invite_command", "list_sites", "remove_command"]

_UNIT_SECONDS = {"m": 60, "h": 3600, "d": 86_400, "w": 604_800}
_LAST_YEAR = 9000


@dataclass(frozen=True, slots=True)
class ManagerOptions:
    """The options of both commands."""

    list: bool = False
    """List the personal invitations, the other sites and the removals that this folder's node knows."""
    identity: Path | None = None
    """The key file of the node, if this folder has several."""


@dataclass(frozen=True, slots=True)
class InviteOptions(ManagerOptions):
    """Print an invitation to the node of this folder. Send it in a safe way.

    With --name it admits one site, which `p2pfl remove` can put out for good. Without, it admits all who have it.
    """

    name: str | None = None
    """The name of the one site that may use it, such as clinic-a."""
    expires: str | None = None
    """The last moment for its first use: 30m, 12h, 7d, 2w, a date such as 2030-01-31, or 2030-01-31T12:00."""
    address: str = ""
    """The HOST or HOST:PORT at which others reach this host; by default its IP address."""
    also: Repeated[str] = ()
    """Addresses of other nodes of the course, which admit the site if this node is gone."""


@dataclass(frozen=True, slots=True)
class RemoveOptions(ManagerOptions):
    """Remove a site: no node sends it anything any more. Run this in the folder of the hub, or of another manager.

    The removal is signed, reaches nodes that are away when they return, and also holds in later runs.
    """

    site: Positional[str] = ""
    """The name of the site or of its unused invitation, or at least six characters of its id."""
    undo: bool = False
    """Take back a removal by this node; the author also takes back those of former managers."""


def invite_command(arguments: list[str]) -> int:
    """Run `p2pfl invite`. Returns the exit code; raises UserError."""
    given = parse(InviteOptions, arguments, "p2pfl invite")
    if given.list:
        return list_sites(given.identity)
    if SITE_STATE.exists() and not (given.address or accepted_last()):
        has_run = any(card.digest for card in AccessFiles.cards(ACCESS))
        require(has_run, "`p2pfl serve` has no address yet; try again once it has started, or give --address")
    if given.name is None:
        alone = "--expires" if given.expires is not None else "--also" if given.also else ""
        require(not alone, f"{alone} needs a personal invitation; add --name and the name of the site")
        invitation, note = _shared(given.address, given.identity)
    else:
        invitation, note = _personal(given.name, given)
    sys.stdout.write(f"{invitation.text}\n")
    sys.stdout.flush()
    sys.stderr.write(f"{note}\n")
    return 0


def _shared(address: str, identity: Path | None) -> tuple[Invitation, str]:
    invitation, start = None if identity else offered(), ""
    cards = [card for card in AccessFiles.cards(ACCESS) if card.shared and (card.addresses or card.relays)]
    has_run = any(card.identity == str(HUB_IDENTITY) or not HUB_IDENTITY.exists() for card in cards)
    if invitation is None and (identity or has_run):
        card = choose_card(identity)
        key, _ = network_secret(Path(card.network_key) if card.network_key else None)
        if key is None or isinstance(key, HandshakeKeys):
            raise ConfigError("this node lacks the network key, which a shared invitation contains; add --name")
        require(bool(address or card.addresses or card.relays), "this node does not listen; start it with --listen")
        place = _own_address(address, card.addresses, card.relays)
        invitation = Invitation(place, card.id, key, card.network, relays=card.relays)
    elif invitation is None:  # the hub has not been started yet
        invitation, start = new_invitation(_own_address(address, ())), "; `p2pfl host` starts the hub"
    elif address:
        invitation = replace(invitation, address=_own_address(address, (invitation.address,)))
    return up_to_date(invitation), f"whoever has this line can join the course at {invitation.address}{start}"


def _personal(name: str, given: InviteOptions) -> tuple[Invitation, str]:
    expires = 0 if given.expires is None else _moment(given.expires)
    manager = Signatory(choose_card(given.identity, founds=True))
    card = manager.card
    dials_only = card.digest and not (card.addresses or card.relays or given.address)
    lonely = dials_only and card.id in card.managers and not given.also  # others get the next error
    require(not lonely, "this node does not listen; start it with --listen, or name other nodes with --also")
    address = "" if dials_only else _own_address(given.address, card.addresses, card.relays)
    invitation = manager.invite(name, expires, address, given.also)
    until = f", if it joins by {_shown(expires)}" if expires else ""
    start = "" if card.digest else "; `p2pfl host` starts the hub"
    return invitation, f"this line admits one site as {name} at {', '.join(invitation.addresses)}{until}{start}"


def _own_address(given: str, listening: tuple[str, ...], relays: tuple[str, ...] = ()) -> str:
    """The address for an invitation: the `given` one, by default with the port that the node listens on; or a relay."""
    if relays and not given:
        return relays[0]
    port = parse_address(listening[0]).port if listening else HUB_PORT
    if given:
        return given if "://" in given or ":" in given.rpartition("]")[2] else f"{given}:{port}"
    if listening:
        return address_for_others(listening[0])
    host = own_host()
    require(bool(host), "no network address of this host was found; give one with --address")
    return Address(host, port).label


def _moment(text: str) -> int:
    """The Unix time of --expires. A date means the end of that day on this host. Raises ConfigError."""
    if span := re.fullmatch(r"([0-9]{1,5})([mhdw])", text):
        moment = time.time() + int(span[1]) * _UNIT_SECONDS[span[2]]
    else:
        try:
            whole_day = len(text) <= len(date.max.isoformat())
            told = datetime.fromisoformat(f"{date.fromisoformat(text)}T23:59:59" if whole_day else text)
            moment = told.replace(year=min(told.year, _LAST_YEAR)).timestamp()
        except ValueError, OverflowError:
            raise ConfigError(
                f"--expires is {text[:40]!r}; give a span such as 7d, or a date such as 2030-01-31"
            ) from None
    require(moment > time.time(), f"--expires is {text}, which is over; give a later moment")
    return int(moment)


def _shown(moment: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(min(moment, 1 << 37)))


def remove_command(arguments: list[str]) -> int:
    """Run `p2pfl remove`. Returns the exit code; raises UserError."""
    given = parse(RemoveOptions, arguments, "p2pfl remove")
    if given.list:
        return list_sites(given.identity)
    require(bool(given.site), "the site is missing; give its name or id, which `p2pfl remove --list` shows")
    manager = Signatory(choose_card(given.identity))
    before = set(manager.entries.barred)
    signed = manager.undo(given.site) if given.undo else manager.remove(given.site)
    if not signed:
        sys.stdout.write(f"this node has removed {given.site} already\n")
        return 0
    lines = _effects(manager, signed[0], before)
    links = manager.links_told()
    if links is None:
        lines.append("this folder's node is not running; the other nodes learn of it once you start it")
    elif not links:
        lines.append("the running node has no link now; it tells the other nodes as soon as it has one")
    else:
        lines.append(f"the running node tells its peers ({links} linked now), and they tell all others")
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    return 0


def _effects(manager: Signatory, removal: Removal, before: set[str]) -> list[str]:
    """Lines that say what a statement changes. `before`: the ids that were barred without it."""
    barred, peer = manager.entries.barred, removal.peer
    site = f"{removal.name} ({peer[:10] or 'an unused invitation'})" if removal.name else peer[:10]
    if removal.undone:
        return [f"took back the removal of {site}", *([f"it is still out: {barred[peer]}"] if peer in barred else [])]
    lines = [f"removed {site}"]
    if others := sorted(each[:10] for each in barred.keys() - before - {peer}):
        lines.append(f"the sites that it has invited are out too, until they get new invitations: {', '.join(others)}")
    if not removal.key:
        mend = "a new network key with personal invitations, or an allow list, prevents that"
        lines.append(f"WARNING: it had no personal invitation, so it may return under a new identity; {mend}")
    return lines


def list_sites(identity: Path | None) -> int:
    """Print a table of the sites that this folder's node knows. Raises UserError."""
    rows = [("name", "id", "seat", "invited by", "state"), *sorted(_rows(Signatory(choose_card(identity))))]
    sys.stdout.writelines(f"{line}\n" for line in aligned(rows))
    return 0


def _rows(manager: Signatory) -> Iterator[tuple[str, str, str, str, str]]:
    entries, seats = manager.entries, manager.card.seats
    others = {old.peer: old.name for old in entries.removals if old.peer} | manager.card.names
    for voucher, peers in entries.invitations.items():
        waiting = f"unused, expires {_shown(voucher.expires)}" if voucher.expires else "unused"
        for peer in peers or ("",):
            others.pop(peer, None)
            why = entries.barred.get(peer) or entries.why_void(voucher)
            state = "admitted" if peer else waiting if manager.is_valid(voucher) else "expired"
            yield (
                voucher.name,
                peer[:10] or "-",
                str(seats.get(peer, "-")),
                voucher.inviter[:10],
                f"out: {why}" if why else state,
            )
    for peer, name in others.items():
        why = entries.barred.get(peer, "")
        state = "the author" if peer == entries.author else "without a personal invitation"
        yield name or "-", peer[:10], str(seats.get(peer, "-")), "-", f"out: {why}" if why else state
