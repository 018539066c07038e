"""The ways in which one state of a group follows from another, as a voter checks them. There is no I/O here."""

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from p2pfl.peer_protocol.calls.results import GroupState, Loop, StepResult
from p2pfl.sums.trees.layout import FLOATS, TreeLayout, chunks_of, values_of

__all__ = ["has_nan", "new_result", "successor", "wrong_in_facts"]


def new_result(base: GroupState, state: GroupState) -> StepResult | None:
    """The result that a proposed state adds to the committed one, if any."""
    return state.newest if state.newest_version > base.version else None


def successor(base: GroupState, state: GroupState, members: Iterable[str] = ()) -> GroupState:
    """The state that an honest leader proposes for the change that `state` claims, if any.

    `members`: the ids of those in the result.
    """
    if (result := new_result(base, state)) is not None:
        loop = result.loop if result.call.operation == "rounds" else None
        velocity = None if result.call.is_start else result.velocity
        after = base.after(replace(result, start=None, loop=loop, velocity=velocity))
        return after.counting(result.call, members)
    if state.version == base.version:
        return base
    if state.losses > base.losses and state.lost:
        return base.losing(state.lost[-1])
    ends = [
        base.finished(result.call.position.stage, result.loop.finish)
        for key, result in state.results.items()
        if result.loop is not None and result.loop.finish is not None and key in base.results
    ]
    return next((each for each in ends if _loops(each) == _loops(state)), base)


def _loops(state: GroupState) -> list[Loop | None]:
    return [result.loop for result in state.results.values()]


def wrong_in_facts(base: GroupState, result: StepResult, run: str, content_hash: str) -> list[str]:
    """Words for the facts of a new result that no step can have. `run`: the id of the run."""
    call = result.call
    before = base.results.get(call.key)
    wrong = []
    if not _is_next(result, before):
        wrong.append("the call")
    if before is None and TreeLayout.parse(result.layout).digest != call.layout:
        wrong.append("the layout")
    if result.seats != tuple(sorted(set(result.seats))) or not result.seats or (call.is_start and result.seats[1:]):
        wrong.append("the sites")
    loop = result.loop
    if call.operation == "rounds" and loop is not None and loop != Loop(loop.terms, run, content_hash):
        wrong.append("the loop")
    if not call.is_start and result.velocity is None and result.momentum is not None:
        wrong.append("the momentum")
    return wrong


def _is_next(result: StepResult, before: StepResult | None) -> bool:
    """A loop begins once, and its rounds follow each other."""
    call = result.call
    if call.operation == "rounds":
        return before is None and not call.is_in_round
    if call.operation == "round.average":
        return before is not None and call.position.round == before.rounds
    return call.has_tree


def has_nan(result: StepResult) -> bool:
    """Whether a result or its momentum has a NaN, which no sum gives."""
    trees = [(TreeLayout.parse(result.layout), result.content)]
    if result.velocity is not None and (momentum := result.momentum) is not None:
        trees.append((momentum.velocity_layout, result.velocity))
    for layout, content in trees:
        for leaf, entries in layout.views(content):
            chunks = chunks_of(len(entries))
            if leaf.dtype in FLOATS and any(np.isnan(values_of(entries[each], leaf.dtype)).any() for each in chunks):
                return True
    return False
