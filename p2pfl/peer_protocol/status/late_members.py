"""Finds the hosts that a group waits for, at its leader; see sums/absences/late_sites.py."""

import hashlib
from collections.abc import Iterable

from p2pfl.consensus.host_list import HostList
from p2pfl.peer_protocol.status.attendance import SeatedMember, own_name

__all__ = ["key_of_host", "late_members"]

_KEY_BYTES = 16  # as hard to mistake for another host's as an id


def key_of_host(hosts: HostList, address: str) -> str:
    """The id of a listed host. One that has never answered gets a word that stands for it like an id."""
    return hosts.id_at(address) or hashlib.blake2b(address.encode(), digest_size=_KEY_BYTES).hexdigest()


def late_members(hosts: HostList, seated: SeatedMember, absent: Iterable[str]) -> dict[str, str]:
    """Their names, by id. `absent`: the addresses of the listed hosts for which the first result is held back."""
    node = hosts.node
    awaited = set(seated.roll_call.awaited)
    linked = {node.id, *(peer.id for peer in seated.commits.consensus.members())}
    if 2 * len(awaited & linked) > len(linked):  # if most are slow, none is late
        awaited -= linked
    names = {site: own_name(node) if site == node.id else node.peer(site).name for site in awaited}
    return {key_of_host(hosts, address): address for address in absent} | names
