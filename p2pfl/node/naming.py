"""The names by which people read of peers.

A peer is called by its own name, else by the address under which this host's user has listed it, else by an address
of its record, and only then by its seat or its id. Nodes in one process, as in a simulation, use no addresses.
"""

import re
from dataclasses import replace
from functools import partial

from p2pfl.errors import ConfigError
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.link.ways import shown
from p2pfl.node.dialing import Dialler
from p2pfl.node.events import Event, PeerNamed, PeerUnreached, SeatEvent, Trouble, UpdateMissing
from p2pfl.node.membership import Membership
from p2pfl.text import plain

__all__ = [
    "called", "has_label", "known_address", "known_name", "name_at", "peer_name", "seat_called", "short_address",
    "with_name", "without_ids",
]  # fmt: skip

_SEAT = re.compile(r"seat (\d{1,9})")


def short_address(address: str) -> str:
    """An address without its scheme and the usual path.

    >>> short_address("ws://north:7700/p2pfl/v1"), short_address("wss://lab.example/north")
    ('north:7700', 'lab.example:443/north')
    """
    try:
        return plain(parse_address(address).place)
    except ConfigError:  # other transports have other addresses
        return plain(address)


def known_address(dialler: Dialler, members: Membership, peer_id: str) -> str:
    """The address by which a node is called; empty if it has none."""
    if listed := dialler.listed_address(peer_id):
        return short_address(listed) if "://" in listed else plain(listed)
    if peer_id == members.own.id and dialler.own:
        return plain(min(dialler.own))
    member = members.get(peer_id)
    announced = () if member is None else member.addresses
    for address in announced:
        if members.is_near(peer_id) or not _is_loopback(address):  # else it would seem to be on this host
            return short_address(address)
    remembered = dialler.remembered_address(peer_id)
    return remembered and short_address(remembered)


def _is_loopback(address: str) -> bool:
    try:
        return is_loopback(parse_address(address).host)
    except ConfigError:
        return False


def known_name(peer_id: str, members: Membership) -> str:
    """A node's own name, or else its address; empty if it has neither."""
    member = members.get(peer_id)
    if member is not None and member.name:
        return member.name
    return members.address_of(peer_id)


def called(peer_id: str, members: Membership) -> str:
    """A node's name or address, or else its seat; both if another node has the name too. May be empty."""
    member = members.get(peer_id)
    seat = members.seat_of(peer_id)
    place = "" if seat is None else members.name_of_seat(seat)
    if member is None or not member.name:
        return members.address_of(peer_id) or place
    if f"{place} (".startswith(f"{plain(member.name)} ("):  # a script's course has made these names distinct
        return place
    shared = any(other.name == member.name and other.id != peer_id for other in members)
    return f"{plain(member.name)} ({place or peer_id[:10]})" if shared else plain(member.name)


def seat_called(seat: int, members: Membership) -> str:
    """The name of the node in a seat, or of the last one that had it; else the seat itself."""
    return name_at(seat, members) or members.name_of_seat(seat)


def name_at(seat: int, members: Membership) -> str:
    """The name or address of the node in a seat, or of the last one that had it; empty if neither is known."""
    member = members.last_at(seat)
    peer_id = members.reserved.get(seat, "") if member is None else member.id
    return plain(known_name(peer_id, members))


def has_label(seat: int, members: Membership) -> bool:
    """Whether people know a seat by more than its number, as they know the sites of a script."""
    return seat_called(seat, members) != f"seat {seat}"


def peer_name(event: Event, members: Membership) -> str:
    """The own name of the peer whose id the event has; empty if there is none."""
    member = members.get(str(getattr(event, "peer", "")))
    return "" if member is None else plain(member.name)


def with_name(event: Event, members: Membership) -> str:
    """The line of an event, as in "Kiel (0123456789) is gone"."""
    sentence = _with_seats_named(event, members)
    peer_id = str(getattr(event, "peer", ""))
    if isinstance(event, PeerUnreached):  # through a relay, its address begins with the start of an id
        start = shown(event.address).partition(" ")[0]
        peer_id = next((member.id for member in members if member.id[:10] == start), "")
    name = plain(known_name(peer_id, members))
    if not name or isinstance(event, PeerNamed):
        return sentence
    return sentence.replace(peer_id[:10], f"{name} ({peer_id[:10]})", 1)


def without_ids(event: Event, members: Membership) -> str:
    """The line of an event, as in "Kiel is gone", "north:7700 is gone" or "seat 2 is gone".

    The id stays beside the name of a peer that causes trouble, because a peer chooses its name itself.
    """
    sentence = _with_seats_named(event, members)
    blamed = getattr(event, "peer", "") if isinstance(event, Trouble) else ""
    for member in members:
        start = member.id[:10]
        if start in sentence and (name := called(member.id, members)):
            name = f"{name} ({start})" if member.id == blamed else name
            label = f"{known_name(member.id, members)} ({start})"
            # An id in a path or after --gone is there to be typed, and a name would not work in its place.
            pattern = rf"{re.escape(label)}|(?<![\w/])(?<!--gone ){re.escape(start)}\b"
            sentence = name.join(re.split(pattern, sentence))
    return sentence


def _with_seats_named(event: Event, members: Membership) -> str:
    if isinstance(event, SeatEvent):
        return event.line(partial(seat_called, members=members))
    if isinstance(event, UpdateMissing) and (seat := _SEAT.fullmatch(event.peer)):
        return str(replace(event, peer=seat_called(int(seat[1]), members)))
    return str(event)
