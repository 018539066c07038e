"""The errors with which a member ends a call that the leader refuses, or whose sum is lost."""

from p2pfl.errors import InvalidTree, SumLost
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.outlier_news import own_excess_words
from p2pfl.peer_protocol.calls.step_messages import RefuseTree
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.text import plain

__all__ = ["difference_words", "lost_step", "needed_outlier"]


def difference_words(call: GroupCall, others: RefuseTree) -> str:
    """Words for the difference between this member's call and the one that the others make."""
    has_same_name = call.id.name == others.call.name or call.id.operation == "round.average"  # its name is a setting
    if call.id.operation == others.call.operation and has_same_name:
        in_tensors = call.layout.difference(TreeLayout.parse(others.layout))
        return in_tensors or call.id.other_settings(others.call) or "this site has skipped a call"
    if call.id.operation == "rounds" and others.call.operation == "buffers":
        # The others first average their buffers, and this member's model has none.
        return TreeLayout(()).difference(TreeLayout.parse(others.layout))
    return f"this site calls {call.id}, and the others call {plain(str(others.call))}"


def needed_outlier(call: GroupCall) -> InvalidTree:
    """The error for an outlier without which the others cannot make a mean."""
    cause = "its training began with a model that an outlier has spoilt; look at its last warning"
    if call.excess is not None:
        cause = own_excess_words(call.excess)
    return InvalidTree(
        f"this site must sit round {call.id.position.round + 1} out, but the others are too few for a mean, or it "
        f"has not consented to being left out: {cause}, and start it again"
    )


def lost_step(steps: int, reason: str, cure: str = "") -> SumLost:
    return SumLost(
        f"step {steps + 1} is lost ({reason}); go on with new values, since the same ones could be subtracted{cure}"
    )
