"""Says who was in how many means."""

import logging
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.consensus.host_list import HostList
from p2pfl.node.events import Event
from p2pfl.node.naming import known_name
from p2pfl.peer_protocol.calls.tally import tally_key
from p2pfl.text import joined, plain

if TYPE_CHECKING:  # A site with a server loads no votes.
    from p2pfl.peer_protocol.status.attendance import SeatedMember

__all__ = ["MeansCounted", "means_counted", "member_names"]

_MAX_NAMED = 20  # members with the same count; the status has all


@dataclass(frozen=True, slots=True)
class MeansCounted(Event):
    """A loop has ended, or a program without one, and not every site was counted in every round."""

    level = logging.WARNING

    total: int
    counts: dict[str, int]
    """By the names of the sites."""
    unit: str
    """Such as "means"."""

    @property
    def is_complete(self) -> bool:
        return all(count == self.total for count in self.counts.values())

    @property
    def sentence(self) -> str:
        return f"counted in the {self._counts_in_words()}"

    def _counts_in_words(self) -> str:
        names = defaultdict(list)
        for name, count in sorted(self.counts.items()):
            names[count].append(name)
        parts = (f"{joined(names[count], _MAX_NAMED)} in {count} of {self.total}" for count in sorted(names))
        unit = self.unit.replace("means", "rounds")
        return f"{unit}: {'; '.join(parts)}"

    def __str__(self) -> str:
        return f"WARNING: not every site was counted in all {self._counts_in_words()}"


def member_names(ids: Iterable[str], hosts: HostList, seated: SeatedMember) -> dict[str, str]:
    """A name for each id that no other one has."""
    addresses = seated.departures.addresses
    named: dict[str, str] = {}
    for peer_id in sorted(ids):
        name = plain(known_name(peer_id, hosts.node.members) or addresses.get(peer_id, peer_id[:10]))
        named[f"{name} ({peer_id[:10]})" if name in named else name] = peer_id
    return {peer_id: name for name, peer_id in named.items()}


def means_counted(hosts: HostList, seated: SeatedMember) -> MeansCounted:
    """The committed tally, with names, and with the hosts that were in no mean."""
    state = seated.commits.state
    unit = "means" if state.has_loops else "steps"
    tally = state.tally
    seats = seated.commits.consensus.seats
    addresses = seated.departures.addresses
    known = {tally_key(peer_id): peer_id for peer_id in (*addresses, *seats)}
    ids = {*seats, *(known.get(key, key) for key in tally.counts)}
    counts = {name: tally.count_of(peer_id) for peer_id, name in member_names(ids, hosts, seated).items()}
    if to_come := seated.departures.to_come:
        unknown = [address for address in hosts.addresses if hosts.id_at(address) not in seats]
        counts |= dict.fromkeys(unknown if len(unknown) == to_come else [f"{to_come} of the listed hosts"], 0)
    return MeansCounted(tally.total, counts, unit)
