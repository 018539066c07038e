"""The leader's rules for members whose rounds have different calls, as after an edit of one script. There is no I/O.

Unnamed calls are matched by their order, and lines prove nothing, since different scripts may make the same calls. So a
value enters an unnamed call only if its member has made as many of those in the round before as most others.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from p2pfl.group.calls.choice import CallChoice, can_sum
from p2pfl.group.calls.step_messages import CallVerdict
from p2pfl.node.events import Trouble
from p2pfl.node.peer import Peer

__all__ = ["CallsDiffer", "verdicts"]

_WORDS = {
    "others": "the script differs among the sites, which make other calls before or at {call}; earlier results of "
    "unnamed calls may mix different quantities",
    "own": "{call} gives this site's own value, because the script differs among the sites, which make other calls",
    "unproven": "{call} gives the others' result without this site's value, since this site has just joined with "
    "another script; if that makes the same calls, it counts from the next round on, and otherwise the result may be "
    "another quantity",
}


@dataclass(frozen=True, slots=True)
class CallsDiffer(Trouble):
    """The calls of a round are not known to be the same at all sites. Rounds count from 1."""

    verdict: CallVerdict
    call: str
    round: int

    def __str__(self) -> str:
        cause = _WORDS[self.verdict].format(call=self.call)
        return f"WARNING: in round {self.round}, {cause}; make the same calls everywhere, or give each its own name="


def verdicts(choice: CallChoice) -> dict[Peer, CallVerdict]:
    """The verdicts that members must hear before the next step."""
    if narrow := _to_widen(choice):
        return dict.fromkeys(narrow, "types")
    if not choice.call.is_in_round:
        return {}
    statuses = {peer: report.status for peer, report in choice.calls.items()}
    counts = {peer: statuses[peer].unnamed_before for peer in choice.callers}
    known = Counter(count for count in counts.values() if count is not None)
    gaps = {gap for status in statuses.values() for gap in status.gaps}
    is_skipped = any(first <= status.position < end for status in statuses.values() for first, end in gaps)
    found: dict[Peer, CallVerdict] = {}
    if len(known) > 1 or is_skipped or (choice.mistaken and choice.call.is_pooling):
        found = {peer: "others" for peer, status in statuses.items() if status.verdict is None}
    if known and choice.call.is_pooling and not choice.call.name:
        [(usual, _)] = known.most_common(1)
        found |= {peer: "own" for peer, count in counts.items() if count not in (usual, None)}
        proven = [choice.calls[peer] for peer in counts if counts[peer] == usual and statuses[peer].is_adding]
        lines = {report.origin for report in proven}
        if all(lines) and can_sum(max(choice.fewest, each.fewest) if choice.fewest > 1 else 1 for each in proven):
            new = (peer for peer in counts if counts[peer] is None and statuses[peer].verdict is None)
            edited = (peer for peer in new if choice.calls[peer].origin not in lines)
            found |= {peer: "unproven" for peer in edited if statuses[peer].is_adding}
        if choice.needs_all:  # the others have too few known hosts for a sum of their own
            found |= {peer: "others" for peer in counts if statuses[peer].verdict == "unproven"}
    return {peer: verdict for peer, verdict in found.items() if statuses[peer].verdict != verdict}


def _to_widen(choice: CallChoice) -> list[Peer]:
    """The members whose calls differ from others only in the types of single numbers."""
    statuses = {peer: report.status for peer, report in choice.calls.items() if report.status.widened is not None}
    variants = Counter(wide for wide, _ in {(status.widened, status.call) for status in statuses.values()})
    return [peer for peer, status in statuses.items() if variants[status.widened] > 1 and status.call != status.widened]
