"""The rules for members whose calls differ, as after an edit of one script. There is no I/O."""

from collections import Counter
from collections.abc import Mapping

from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.choice import CallChoice
from p2pfl.peer_protocol.calls.step_messages import CallVerdict, ReportStatus

__all__ = ["verdicts"]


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
    return {}


def _to_widen(choice: CallChoice) -> list[Peer]:
    """The members whose calls differ from others only in the types of single numbers."""
    statuses = {peer: report.status for peer, report in choice.calls.items() if report.status.widened is not None}
    variants = Counter(wide for wide, _ in {(status.widened, status.call) for status in statuses.values()})
    return [peer for peer, status in statuses.items() if variants[status.widened] > 1 and status.call != status.widened]
