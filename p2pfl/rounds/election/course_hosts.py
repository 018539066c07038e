"""Finds the hosts that a peer counts in the masked sums of a course; see sums/known_hosts.py."""

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import replace
from random import Random

from p2pfl.consensus.host_census import NEEDS_A_LIST, HostCensus
from p2pfl.consensus.host_list import HostList
from p2pfl.errors import PolicyError
from p2pfl.link.base import HasAllowList
from p2pfl.node.node import Node
from p2pfl.node.seats import seated
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.secure.cohort_hosts import CohortHosts
from p2pfl.rounds.server.client_roster import unseen_seats
from p2pfl.rounds.server.client_sampling import Uniform
from p2pfl.rounds.server.cohorts import group_numbers
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE

__all__ = ["CourseHosts"]


class CourseHosts:
    """On a host, these are the hosts that its user has listed. Elsewhere, they are those in the fixed seats."""

    def __init__(self, context: SeatContext) -> None:
        self._context = context
        self._rules: RoundRules = context.settings.rules
        self._is_open = context.least > 0
        self._census: HostCensus | None = None

    def use_list(self, hosts: HostList, gone: Collection[str] = ()) -> None:
        """Count only these hosts, or those on the node's allow list. Raises PolicyError if no sum would be allowed."""
        self._census = HostCensus(hosts, _Links(hosts.node, self._is_open), self._context.journal, gone)
        floors = self._context.floors
        if floors is not None and floors.forbids_fallback and not self._census.has_list:
            raise PolicyError(NEEDS_A_LIST, ("require",))

    async def known(self, node: Node, round: int) -> KnownHosts | None:
        """The view for one sum. None in a simulation of an open course, which has neither lists nor fixed seats."""
        if (hosts := await self._listed(node)) is None:
            return None
        rules, seats = self._rules, self._context.topology.n
        if self._is_open or hosts.count < seats:
            may_draw_strangers = rules.fraction < 1 or rules.robust.groups or rules.unseen
            return replace(hosts, remaining=frozenset()) if may_draw_strangers else hosts
        drawn = self._cohort(round)
        if len(drawn) == hosts.count or not FEWEST_MASKED <= len(drawn) <= MOST_COMPLETE:
            return hosts
        cohort = KnownHosts(hosts.ids & _ids_at(node, drawn), len(drawn))
        return CohortHosts(hosts.ids, hosts.count, hosts.remaining, cohort=cohort)

    async def _listed(self, node: Node) -> KnownHosts | None:
        if self._census is None:
            transport, seats = node.transport, self._context.topology.n
            if not (isinstance(transport, HasAllowList) and transport.allowed_ids()):
                if not self._is_open:
                    return KnownHosts(_ids_at(node, range(seats)), seats)
                if getattr(transport, "in_process", False):
                    return None
            self._census = HostCensus(HostList(node, ()), _Links(node, self._is_open), self._context.journal)
        await self._census.identify({node.id, *_ids_at(node, seated(node))})
        return await self._census.known(unable=() if self._context.settings.server_trains else _ids_at(node, [0]))

    def _cohort(self, round: int) -> list[int]:
        """The seats that an honest leader puts into a sum with this one while no peer is missing."""
        context, rules = self._context, self._rules
        everybody = range(int(not context.settings.server_trains), context.topology.n)
        drawn = sorted(set(everybody) - unseen_seats(everybody, rules, context.seed))
        if (asked := rules.asked(len(drawn))) < len(drawn):
            if rules.sampling.name != "uniform":  # the others draw by what only the leader has seen
                return drawn
            drawn = Uniform().draw(drawn, lambda seat: True, asked, Random(seed_of(context.seed, "cohort", round)))
        if not rules.robust.groups:
            return drawn
        groups = group_numbers(drawn, rules, context.seed)
        return [seat for seat in drawn if groups[seat] == groups.get(context.seat)]


class _Links:
    """A HostPresence."""

    def __init__(self, node: Node, is_open: bool) -> None:
        self._node = node
        self._is_open = is_open
        self._met: set[str] = set()
        self._missed_since: dict[str | None, float] = {}

    @property
    def left(self) -> Collection[str]:
        """In a closed course, a goodbye may well be that of a restart."""
        return [each for each in self._met if self._node.peer(each).has_left] if self._is_open else ()

    def unreached_since(self, peer_id: str | None) -> float | None:
        if peer_id == self._node.id:
            return None
        peer = None if peer_id is None else self._node.peer(peer_id)
        if peer is not None and peer.connected and peer.seat is not None:
            self._met.add(peer.id)
            self._missed_since.pop(peer_id, None)
            return None
        since = self._missed_since.setdefault(peer_id, asyncio.get_running_loop().time())
        return since if peer is None else max(since, peer.lost_at or since)  # it may have been back between two sums


def _ids_at(node: Node, seats: Iterable[int]) -> frozenset[str]:
    return frozenset(member.id for member in map(node.members.last_at, seats) if member is not None)
