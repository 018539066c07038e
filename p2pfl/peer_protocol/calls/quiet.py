"""The rules for the calls of a round that weights of 0 hold up. There is no I/O here.

A member is *quiet* if it makes such a call without a value. If the others can make the sum without it, it only gets
the result. Otherwise the leader has calls *skipped*, which changes no state:

- A pooled call is skipped at all its callers, and has no contributors.
- A mean is skipped only at the quiet members, whose round is then *deferred*. They run it again, while the others stay
  in their calls. Until then, they skip its pooled calls by themselves, since the others are not there for them.
"""

from dataclasses import replace

from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.calls.choice import CallChoice, Reports

__all__ = ["behind_skipped", "held_up_by_quiet"]


def held_up_by_quiet(choice: CallChoice, *, may_others_come: bool) -> list[Peer]:
    """The members that skip the next call, because it needs values from some that are quiet."""
    quiet = {peer: report for peer, report in choice.callers.items() if report.status.is_quiet}
    if may_others_come:
        # One that was in no mean may only evaluate. In a loop with a count, a minute of repeats would end its script.
        tally = choice.state.tally
        quiet = {peer: each for peer, each in quiet.items() if each.status.is_endless or tally.count_of(peer.id)}
    if not quiet or (choice.contributors(set()) and not choice.needs_all):
        return []
    # If their values would not be enough either, another site is missing, and the quiet ones wait for it like the rest.
    ready = {peer: replace(report, status=replace(report.status, phase="ready")) for peer, report in quiet.items()}
    if not replace(choice, calls={**choice.calls, **ready}).contributors(set()):
        return []
    if choice.call.is_pooling:
        return list(choice.callers)
    # Members that are out of step are sent on first, since their values may be enough.
    return [] if choice.out_of_step else list(quiet)


def behind_skipped(calls: Reports) -> list[Peer]:
    """The members in pooled calls that another has skipped or gone beyond, as after a restart or a change of leader."""
    statuses = {peer: report.status for peer, report in calls.items()}
    front = max((each.skipped for each in statuses.values() if each.skipped is not None), default=None)
    if front is None:
        return []
    pooled = {peer: each.call for peer, each in statuses.items() if each.call is not None and each.call.is_pooling}
    return [peer for peer, call in pooled.items() if call.is_in_round and call.position <= front]
