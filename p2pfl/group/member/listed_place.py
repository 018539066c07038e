"""Finds `Group.index`: the place of this host in `peers`."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from p2pfl.consensus.host_list import HostList
from p2pfl.errors import ConfigError, require
from p2pfl.group.member.site import GroupSite
from p2pfl.node.naming import short_address

__all__ = ["check_order", "listed_index", "listed_size", "order_of"]


def listed_size(site: GroupSite) -> int:
    """The number of listed hosts, with those that are gone. Raises ConfigError."""
    is_whole = site.network is None or site.network.is_listed
    require(is_whole, "group.size and group.index need the list of all hosts, and an invitation has none; pass peers")
    return len(_hosts(site.hosts))


def listed_index(site: GroupSite, hosts: HostList | None) -> int:
    """`hosts`: None before the admission. Raises ConfigError."""
    listed_size(site)
    listed = _hosts(site.hosts)
    node = site.node
    given = node.ports.advertised if site.network is None else (*site.network.addresses.advertise, *site.network.listen)
    found = [] if hosts is None or hosts.position is None else [hosts.addresses[hosts.position]]
    for address in (*found, *given, site.addresses.get(node.id, "")):
        if (place := short_address(address)) in listed:
            return listed.index(place)
    require(hosts is not None, "group.index is known once this host is a member; call `group.ready()` first")
    raise ConfigError(
        "group.index is this host's place in peers, but it has not found itself there; list all hosts in peers, and "
        "pass this one's address as advertise"
    )


def order_of(addresses: Sequence[str]) -> str:
    """A hash of the listed hosts, and one of their order."""
    listed = _hosts(addresses)
    return f"{_hash(sorted(listed))} {_hash(listed)}"


def check_order(addresses: Sequence[str], of_run: str) -> None:
    """Raise ConfigError if the run has the same hosts in another order. Two of them could then have one index."""
    own = order_of(addresses)
    require(
        own == of_run or own.partition(" ")[0] != of_run.partition(" ")[0],
        "peers has another order than the run's founder had, so two hosts could get the same group.index; give all "
        "hosts the founder's list, or another one with a new name in run=",
    )


def _hosts(addresses: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(map(short_address, addresses)))


def _hash(addresses: Iterable[str]) -> str:
    return hashlib.blake2b(" ".join(addresses).encode(errors="replace"), digest_size=8).hexdigest()
