"""The rules for members whose calls differ, as after an edit of one script. There is no I/O.

Unnamed calls are matched by their order. A member that is out of that order is refused before its value leaves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from p2pfl.errors import InvalidTree
from p2pfl.group.calls.call_marks import CallMarks
from p2pfl.group.calls.choice import CallChoice
from p2pfl.group.calls.step_messages import CallVerdict, ReportStatus
from p2pfl.node.peer import Peer

__all__ = ["order_error", "out_of_order", "verdicts"]


def out_of_order[SiteT](callers: Mapping[SiteT, tuple[CallMarks, int | None]]) -> list[SiteT]:
    """The callers of one unnamed call that mean another one than most. In a tie, the first caller is right.

    Each caller has its marks, and its `RoundCalls.unnamed_before`. That number finds what the source does not show, as
    a loop over a longer list of metrics, but only from the second round on.
    """
    ranked = [marks for marks, _ in Counter(marks for marks, _ in callers.values()).most_common()]
    right: list[CallMarks] = []
    for marks in ranked:
        if not any(marks.has_elsewhere(each) or each.has_elsewhere(marks) for each in right):
            right.append(marks)
    counts = Counter(count for _, count in callers.values() if count is not None)
    usual = max(counts, key=counts.__getitem__, default=None)
    return [site for site, (marks, count) in callers.items() if marks not in right or count not in (usual, None)]


def order_error(call: object) -> InvalidTree:
    return InvalidTree(
        f"this site makes other calls than the others, or in another order, so this {call} could mix different "
        "quantities; make the same calls in the same order everywhere, and give each its own name, as in name='loss'"
    )


def verdicts(choice: CallChoice, beyond: Mapping[Peer, ReportStatus]) -> dict[Peer, CallVerdict]:
    """The verdicts that members must hear before the next step. `beyond`: those in a later stage."""
    if narrow := _to_widen(choice):
        return dict.fromkeys(narrow, "types")
    call = choice.call
    if not call.is_pooling:
        return {}
    statuses = [each.status for each in (*choice.calls.values(), *beyond.values())]
    is_skipped = any(each.follows and each.position > call.position for each in statuses)
    # Without masks, a call that no other script makes would have a result: the caller's own value.
    if is_skipped and len(choice.callers) == choice.fewest == 1:
        return dict.fromkeys(choice.callers, "order")
    if call.name:
        return {}
    # Outside of rounds, any other member may rightly be at another line, since it is catching up.
    in_step = {peer: each for peer, each in choice.callers.items() if call.is_in_round or each.status.phase == "ready"}
    odd = out_of_order({peer: (each.marks, each.status.unnamed_before) for peer, each in in_step.items()})
    return dict.fromkeys(odd, "order")


def _to_widen(choice: CallChoice) -> list[Peer]:
    """The members whose calls differ from others only in the types of single numbers."""
    statuses = {peer: report.status for peer, report in choice.calls.items() if report.status.widened is not None}
    variants = Counter(wide for wide, _ in {(status.widened, status.call) for status in statuses.values()})
    return [peer for peer, status in statuses.items() if variants[status.widened] > 1 and status.call != status.widened]
