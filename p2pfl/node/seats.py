"""The seats of nodes, as one of them knows them."""

from collections.abc import Mapping
from itertools import count, takewhile

from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

__all__ = ["peer_at", "seat_of", "seated", "was_linked"]


def seat_of(holder: Node | Peer) -> int:
    """The seat of a node or a peer; -1 if it has lost its seat.

    A peer that restarts claims none for a moment. Its seat still counts as its own, until another node takes it.
    """
    seat = holder.seat
    if seat is not None:
        return seat
    if isinstance(holder, Node):
        return -1
    members = holder.node.members
    former = members.former_seat(holder.id)
    return former if former is not None and members.at(former) is None else -1


def seated(node: Node, parted: Mapping[str, int] | None = None) -> list[int]:
    """The seats of all other known nodes. `parted`: by id, versions of records that do not count."""
    members = node.members
    unlisted = takewhile(bool, map(members.at, count(1)))  # the table of a simulation only answers questions
    known = (*members, *filter(None, (members.at(0), *unlisted)))
    heard = (each for each in known if each.id != node.id and (parted or {}).get(each.id) != each.version)
    return sorted({seat for each in heard if (seat := members.seat_of(each.id)) is not None})


def peer_at(node: Node, seat: int) -> Peer | None:
    """The peer in this seat, linked or not."""
    return None if (member := node.members.last_at(seat)) is None else node.peer(member.id)


def was_linked(peer: Peer | None) -> bool:
    """Whether this process has had a link with the peer."""
    return peer is not None and (peer.connected or peer.statistics().bytes_received > 0)
