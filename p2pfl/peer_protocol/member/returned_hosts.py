"""Keeps a member's list of hosts free of those that are gone, and lists an address again when it is back in use."""

from collections.abc import Callable
from contextlib import suppress

from p2pfl.consensus.host_census import HostCensus
from p2pfl.consensus.host_list import HostList
from p2pfl.errors import JournalError
from p2pfl.node.naming import short_address
from p2pfl.peer_protocol.member.gone_hosts import SHORT_ID
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.sums.absence_rule import AbsenceRule

__all__ = ["ReturnedHosts"]


class ReturnedHosts:
    """Applies what gone_hosts.py has recorded to the list of hosts and to their census."""

    def __init__(self, site: GroupSite, hosts: HostList, census: HostCensus, rule: AbsenceRule | None) -> None:
        self._site = site
        self._hosts = hosts
        self._census = census
        self._rule = rule

    def relist(self) -> None:
        """Leave the hosts that are gone out of the list, the census and the masked sums."""
        run = self._site.run
        own = set(map(short_address, self._site.node.dialler.own)) - run.gone_hosts.given  # it may replace a lost host
        self._hosts.addresses = run.listed_without(run.gone_hosts.absent - own)
        gone = run.gone_hosts.uncounted
        owners = {owner for owner, address in self._site.addresses.items() if address in gone}
        ids = (*owners, *filter(SHORT_ID.fullmatch, gone))
        self._census.relist(run.listed_without(gone), ids)
        if (rule := self._rule) is not None:
            # The addresses above are those that hosts announce, and the rule knows them as `peers` spells them.
            listed = {site for site, address in rule.consents.addresses.items() if address in gone}
            rule.leave_out([site for site in rule.stance.founders if site in listed or site.startswith(ids)])

    async def watch(self, linked_ids: Callable[[], tuple[str, ...]]) -> None:
        """Count a lost address again once a member answers there. `linked_ids` gives the ids of the linked members."""
        node = self._site.node
        run = self._site.run
        gone = run.gone_hosts
        met = {node.id}
        addresses = (*self._site.hosts, *node.addresses)  # a new host need not list itself
        while vacant := [each for each in addresses if short_address(each) in gone.known - gone.returned]:
            looked = node.changes
            members = {node.id, *linked_ids()}
            for address in vacant:
                if address in node.addresses or self._hosts.proven_id_at(address) in members:
                    with suppress(JournalError):  # the next vote reports the disk
                        await run.keep_returned({*gone.returned, short_address(address)})
                    self.relist()
                    gone.warn_of_returned()
                elif members - met - self._census.ids:  # the dialler may have given the address up
                    node.spawn(node.dialler.identify(address))
            met = members
            # A new link ends this wait, or the dialler's news of who answers at an address, or the commit of a seat.
            await node.change(looked)
