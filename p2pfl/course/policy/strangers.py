"""Tells a site without an allow list who chooses the other members of its masked sums.

A sum hides a site only among others that are real. Under a server and in gossip, nothing but an allow list says who
they are. Peers also know each other by their list of addresses; see sums/known_hosts.py.
"""

from dataclasses import dataclass
from pathlib import Path

from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.policy.terms import Terms
from p2pfl.node.events import Note, Trouble
from p2pfl.privacy.policy import Policy
from p2pfl.text import shell_word

__all__ = ["SitesUnlisted", "strangers"]


@dataclass(frozen=True, slots=True)
class SitesUnlisted(Trouble):
    """The policy demands masked sums, but the site accepts any nodes as their other members."""

    sentence: str

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


def strangers(policy: Policy, terms: Terms, site: SiteFacts, identity: Path | None) -> SitesUnlisted | Note | None:
    """The notice for this site; None if it has a list or needs none. `identity`: its key file, if it has named one."""
    if not (terms.sums and site.trains) or terms.settings.is_elected:
        return None
    if site.allowed is None or len(site.allowed) > 1:  # a trial, or a list with more than its own id
        return None
    in_gossip = terms.family == "gossip"
    if site.seat == 0 and not in_gossip:  # a server chooses the members itself
        return None
    chooser = "whoever has the network key" if in_gossip else "the server"
    if not policy.sum_rules:
        return Note(
            f"{chooser} decides who else is in this site's masked sums; to accept only sites that you know, list the "
            f"ids of all nodes in {site.option('allow_file')}"
        )
    command = "p2pfl id" if identity is None else f"p2pfl id {shell_word(identity)}"
    way = "" if in_gossip else ", never through the server"
    listed = "their ids" if in_gossip else "their ids and the server's"
    return SitesUnlisted(
        f"the policy has {policy.sum_rules[0]}, but this site has no allow list, so {chooser} could fill its sums with "
        f"other nodes and read its values; exchange ids with the other sites{way} (`{command}` prints yours), and "
        f"start again with {listed} in {site.option('allow_file', 'ids.txt')}"
    )
