"""Words the troubles that every node can have: a lost peer, and the events that warn."""

import shlex
import time
from collections.abc import Sequence

from p2pfl.errors import LinkFault
from p2pfl.host.monitoring.status import MemberStatus, TroubleRow
from p2pfl.host.monitoring.words import clock, short, span

__all__ = ["MAX_ROWS", "SHOWN_SECONDS", "gone_row", "loss_words", "since_words", "warning_row"]

SHOWN_SECONDS = 60.0  # for a trouble that has ended, and for a single event
MAX_ROWS = 4  # of one kind
_START = "Start it again with the same command. In its folder, this shows where it stopped:"
_LOOK = "See whether it has power and network."
_LOSSES = {  # by the fault of a lost link: what it means, and what to do
    "refused": ("The host answers, p2pfl on it does not.", _START),
    "goodbye": ("p2pfl on it was stopped.", _START),
    "truncated": ("Its connection was closed without a goodbye, as after a crash.", _START),
    "silent": ("It does not answer any more.", _LOOK),
    "timeout": ("It does not answer.", _LOOK),
    "no_route": ("The host does not answer.", _LOOK),
}
_WARNINGS = {  # by the type of an event: the title, and what to do
    "UpdateMissing": ("An update could not be used", "Read the log of that node."),
    "AggregationFailed": ("A round had no result", "See whether enough nodes finish their rounds."),
    "BudgetSpent": ("The privacy budget of this node is spent", ""),
    "ClientExcluded": ("A node is left out", "Read the log of that node."),
    "ClockWrong": ("Clocks differ", "Set both clocks."),
    "HandlerFailed": ("This node could not answer", "Read the log of this node."),
    "IdentityShared": ("Two hosts have the same identity", ""),
    "MinimumLowered": ("Rounds have fewer updates than min_clients", ""),
    "EndedApart": ("The final models may differ", "Compare the model hashes of the nodes."),
    "WentOnAlone": ("This node went on alone", "See whether its neighbours run."),
    "MessageIgnored": ("A message was not understood", "Compare p2pfl --version on both hosts."),
    "OneRelayOnly": ("All your links depend on one node", "If it stops, this node is cut off."),
    "PeerMisbehaved": ("A node broke the protocol", "Ask its operator. If it goes on, it is blocked for a while."),
    "PeerUnreached": ("An address cannot be reached", "Check the address, and whether p2pfl runs there."),
}


def loss_words(fault: LinkFault, reason: str) -> tuple[str, str]:
    """The meaning of a lost link, and what to do."""
    return _LOSSES.get(fault, (f"The link ended: {reason[:200]}", _LOOK))


def gone_row(member: MemberStatus, meaning: str, advice: str, theirs: Sequence[str], own: Sequence[str]) -> TroubleRow:
    """The row of a member without a link. `theirs`, `own`: its addresses, and those of this node."""
    command = "p2pfl status" * (advice == _START)
    if advice == _LOOK and (addresses := theirs or own) and addresses[0].startswith("ws"):
        command = f"p2pfl doctor --peers {shlex.quote(addresses[0])}"
        advice += f" Test the link from {'here' if theirs else 'there'}:"
    return TroubleRow(
        key=f"gone {member.seat}",
        kind="missing",
        title=f"{short(member.name)} is gone",
        note="" if member.since is None else since_words(member.since),
        meaning=meaning,
        advice=advice,
        command=command,
    )


def warning_row(kind: str, moment: float, text: str) -> TroubleRow:
    """The row of an event. `kind`: the name of its type."""
    title, advice = _WARNINGS.get(kind, ("This node warns", ""))
    return TroubleRow(key=kind, kind="warning", title=title, note=clock(moment), meaning=text, advice=advice)


def since_words(moment: float) -> str:
    """For example "since 02:41, 34 min"."""
    return f"since {clock(moment)}, {span(time.time() - moment)}"
