"""Puts the names of peers into the lines of events, which have only their ids."""

from __future__ import annotations

import re

from p2pfl.node.events import Event, PeerNamed, PeerUnreached, Trouble
from p2pfl.node.membership import Membership
from p2pfl.text import plain

__all__ = ["called", "peer_name", "with_name", "without_ids"]


def peer_name(event: Event, members: Membership) -> str:
    """The name of the peer whose id the event has; empty if there is none."""
    member = members.get(str(getattr(event, "peer", "")))
    return "" if member is None else plain(member.name)


def with_name(event: Event, members: Membership) -> str:
    """The line of an event, as in "Kiel (0123456789) is gone"."""
    if isinstance(event, PeerUnreached):  # through a relay, its address begins with the start of an id
        start = event.address.partition(" ")[0]
        name = next((plain(member.name) for member in members if member.id[:10] == start), "")
    else:
        name, start = peer_name(event, members), str(getattr(event, "peer", ""))[:10]
    if not name or isinstance(event, PeerNamed):
        return str(event)
    return str(event).replace(start, f"{name} ({start})", 1)


def called(peer_id: str, members: Membership) -> str:
    """A node's name for people: its own, or else its seat; both if another node has the name too. May be empty."""
    member, seat = members.get(peer_id), members.seat_of(peer_id)
    place = "" if seat is None else f"seat {seat}"
    if member is None or not member.name:
        return place
    shared = any(other.name == member.name and other.id != peer_id for other in members)
    return f"{plain(member.name)} ({place or peer_id[:10]})" if shared else plain(member.name)


def without_ids(event: Event, members: Membership) -> str:
    """The line of an event, as in "Kiel is gone" or "seat 2 is gone".

    The id stays beside the name of a peer that causes trouble, because a peer chooses its name itself.
    """
    line = str(event)
    blamed = getattr(event, "peer", "") if isinstance(event, Trouble) else ""
    for member in members:
        start = member.id[:10]
        if start in line and (name := called(member.id, members)):
            name = f"{name} ({start})" if member.id == blamed else name
            pattern = rf"{re.escape(f'{member.name} ({start})')}|(?<![\w/]){re.escape(start)}\b"
            line = name.join(re.split(pattern, line))
    return line
