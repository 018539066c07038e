"""Shows the rule on absences in a status, of any topology: this site's consent, and the site that a run waits for."""

from msgspec.structs import replace

from p2pfl.host.monitoring.answers import with_exposure
from p2pfl.host.monitoring.status import NodeStatus, Phrase, TroubleRow
from p2pfl.host.monitoring.words import as_sentence, listed, span
from p2pfl.node.node import Node
from p2pfl.sums.absences.exchange import ConsentExchange, exchange_of
from p2pfl.sums.absences.late_sites import LateSites, late_sites_of
from p2pfl.sums.absences.notices import SiteAwaited

__all__ = ["add_absences"]

_NAMED = 3  # sites in the sentence; the row below it has more
_ADVICE_SECONDS = 60.0  # before a step is offered that cannot be undone; a site that only redials is back by then


def add_absences(status: NodeStatus, node: Node) -> None:
    """Amend a complete status. Its sentence is replaced, since any other wait follows from that for a missing site."""
    exchange = exchange_of(node)
    if exchange is not None:
        _add_rule(status, exchange)
    if (late := late_sites_of(node)) is not None and late.names:
        _add_late(status, late, has_advice=exchange is not None and exchange.awaited is not None)


def _add_rule(status: NodeStatus, exchange: ConsentExchange) -> None:
    if exchange.rule.has_consented:
        readers = status.privacy.readers
        detail = f"{readers.detail} This site has consented to being left out."
        status.privacy = replace(status.privacy, readers=replace(readers, detail=detail))
    status.privacy = with_exposure(status.privacy, exchange.left_out_by)
    if (awaited := exchange.awaited) is not None:
        _add_wait(status, awaited)


def _add_late(status: NodeStatus, late: LateSites, *, has_advice: bool) -> None:
    names = listed(sorted(late.names.values()), _NAMED)
    has = "has" if len(late.names) == 1 else "have"
    if not any(phrase.urgent for phrase in status.sentence):  # only the node that leads has seen who is late
        status.sentence = [Phrase("The run waits for "), Phrase(names, urgent=True)]
    status.detail = f"{status.detail} {names} {has} been late for {span(late.seconds)}.".lstrip()
    if has_advice or not late.command or late.seconds < _ADVICE_SECONDS:
        return
    row = TroubleRow(
        key="late site",
        kind="warning",
        title=f"The run can go on without {names}",
        meaning="In a masked run, leaving a site out shows its update and its weight to the others.",
        advice="First see whether it only works for longer. If it is lost or hangs, run at each other site:",
        command=late.command,
    )
    status.troubles = [*status.troubles, row]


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
