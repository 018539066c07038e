"""Gives a member of a masked run its rule on absences, and the exchange that keeps the rule up to date."""

from dataclasses import replace

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.node.naming import known_name
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.sums.absence_rule import AbsenceRule
from p2pfl.sums.absences.exchange import ConsentExchange, RunPlace
from p2pfl.sums.masked.member import signer_of
from p2pfl.text import plain

__all__ = ["consent_exchange", "place_in_group"]


def consent_exchange(site: GroupSite, run: str, consensus: ConsensusDriver, departures: Departures) -> ConsentExchange:
    """The exchange for the run with this id, not yet opened. Raises JournalError."""
    node = site.node
    journal = site.run.journal_of_pledges(run)  # the founders outlast the loss of a majority, like the sums before it
    with site.run.advising():
        rule = AbsenceRule(
            signer_of(node),
            run,
            site.run.name,
            journal,
            consents=site.policy.may_be_left_out,
            is_strict=site.minimums.needs_all_sites,
        )
    rule.related = site.related_runs

    def name_of(peer_id: str) -> str:
        address = departures.addresses.get(peer_id, peer_id[:10])
        name = plain(known_name(peer_id, node.members) or rule.consents.names.get(peer_id, address))
        # A site that has lost its folder returns under its old name, and the others must leave out its former id.
        is_replaced = peer_id in consensus.seats and departures.is_replaced(peer_id)
        return f"former-{name}-{peer_id[:10]}" if is_replaced and not name.endswith(peer_id[:10]) else name

    return ConsentExchange(node, rule, replace(place_in_group(site, consensus), name_of=name_of))


def place_in_group(site: GroupSite, consensus: ConsensusDriver) -> RunPlace:
    """The place of a member in its run."""
    node = site.node
    home = site.run.home

    def leader() -> str | None:
        lead = consensus.leadership
        if lead is None:
            return None
        if lead.seat == node.seat:
            return node.id
        peer = node.at(lead.seat)
        return None if peer is None else peer.id

    is_transient = home is None and site.users_node is None
    return RunPlace(consensus.members, leader, home, str(site.folder or ""), is_transient=is_transient)
