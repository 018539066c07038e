"""Tells the user which hosts to start, or to declare gone, when a run lacks a majority."""

from p2pfl.consensus.host_list import HostList
from p2pfl.consensus.quorums import majority
from p2pfl.node.naming import short_address
from p2pfl.peer_protocol.member.missed_end import START_ANY
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.text import joined

__all__ = ["majority_advice"]


def majority_advice(
    site: GroupSite, hosts: HostList, voters: set[str], present: tuple[str, ...], missing_names: list[str]
) -> str:
    """The end of a sentence about the wait. `present`: the ids of this member and of those that are linked with it."""
    if site.is_in_job:
        awaited = joined(missing_names) if missing_names else "each site"
        return f" (the job goes on once {awaited} runs its script)"
    missing = voters.difference(present)
    lacking = max(1, majority(len(voters)) - len(voters - missing))
    some = f"{lacking} of " if lacking < len(missing) else ""
    why = "" if voters.issuperset(present) else ", since hosts that were away have no vote yet"
    start = f"start {some}{joined(missing_names) if missing else 'the missing hosts'}{why}"
    gone = _to_declare(site, hosts, missing)
    cure = f"restart all others with every host's present address in peers, and gone={gone}"
    return f" ({start}; {START_ANY}; if they are lost for good, {cure})"


def _to_declare(site: GroupSite, hosts: HostList, voters: set[str]) -> list[str]:
    """The value of `gone` with which the linked hosts go on without these voters."""
    node = site.node
    there = {node.id, *(peer.id for peer in node.peers)}
    lost = {short_address(address) for address in site.hosts if hosts.id_at(address) not in there}
    if hosts.position is None:  # behind some routers, a node cannot dial itself
        lost.difference_update(map(short_address, node.addresses))
    if lost <= site.run.gone_hosts.known:  # those alone would change nothing
        lost.update(voter[:10] for voter in voters)
    return sorted(lost)
