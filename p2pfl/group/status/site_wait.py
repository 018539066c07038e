"""Shows the rule on absences in a status, of any topology: this site's consent, and the site that a run waits for."""

from __future__ import annotations

from msgspec.structs import replace

from p2pfl.host.monitoring.answers import with_exposure
from p2pfl.host.monitoring.status import NodeStatus, Phrase, TroubleRow
from p2pfl.host.monitoring.words import as_sentence, listed
from p2pfl.node.node import Node
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.absences.notices import SiteAwaited

__all__ = ["add_absences"]

_NAMED = 3  # sites in the sentence; the row below it has more


def add_absences(status: NodeStatus, node: Node) -> None:
    """Amend a complete status. Its sentence is replaced, since any other wait follows from that for a missing site."""
    exchange = exchange_of(node)
    if exchange is None:
        return
    if exchange.rule.has_consented:
        readers = status.privacy.readers
        detail = f"{readers.detail} This site has consented to being left out."
        status.privacy = replace(status.privacy, readers=replace(readers, detail=detail))
    status.privacy = with_exposure(status.privacy, exchange.left_out_by)
    if (awaited := exchange.awaited) is not None:
        _add_wait(status, awaited)


def _add_wait(status: NodeStatus, awaited: SiteAwaited) -> None:
    status.state = "waiting"
    status.ends = None
    step = awaited.step[:1].upper() + awaited.step[1:]
    status.sentence = [Phrase(f"{step} waits for "), Phrase(listed(awaited.sites, _NAMED), urgent=True)]
    status.detail = as_sentence(awaited.reason)
    status.members = [
        replace(member, awaited=True, left_out=False) if member.name in awaited.sites else member
        for member in status.members
    ]
    if status.group is not None:
        status.group.waits_for = [*awaited.sites]
    row = TroubleRow(
        key="awaited site",
        kind="missing",
        title=f"The run needs {listed(awaited.sites)}",
        meaning="Leaving a site out shows its update and its weight to the others.",
        advice=awaited.advice,
        command=awaited.command,
    )
    status.troubles = [row, *status.troubles]
