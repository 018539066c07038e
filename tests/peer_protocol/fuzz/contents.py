"""Finds the calls in each step from its numbers alone, and checks that they belong there."""

import numpy as np

from p2pfl.peer_protocol.status.notices import MeanLost
from tests.peer_protocol.fuzz.model import MARKS, PARTS, as_lists, marks_of


def check_contents(plan, record):
    """Also fills in `Step.calls`, which the other checks need."""
    assert [step.number for step in record.steps] == list(range(1, len(record.steps) + 1))
    _read_sums(record)
    _read_means(plan, record)
    for step in record.steps:
        assert len(step.calls) >= plan.fewest, f"too few in {step}"
        assert len({call.kind for call in step.calls.values()}) == 1, f"calls are mixed in {step}"
    added = [call for step in record.steps for call in step.calls.values()]
    assert len(added) == len(set(added)), "a value counts twice"
    for call in record.calls:
        assert not call.counted or call in added, f"`counted` is untrue at member {call.process.member}"
    for process in record.processes.values():
        for time, lost in process.told(MeanLost):
            _check_repetition(record, process, lost.round, time)


def _read_sums(record):
    calls = {(call.process.member, call.token): call for call in record.calls}
    for step in record.steps:
        if not step.is_mean:
            ((tokens, _, _),) = step.leaves.values()
            step.calls = {member: calls[member, token] for member, token in enumerate(tokens) if token}


def _read_means(plan, record):
    """Each mean is that of changes that its members have made from the model before it."""
    before = np.zeros((PARTS, MARKS))
    velocity = np.zeros((PARTS, MARKS))
    for step in record.means:
        model = as_lists(step.leaves)
        assert record.models.get(step.round + 1, model) == model, f"a script has another model than {step}"
        marks = marks_of(step.leaves)
        part = step.round % PARTS if plan.overlap else 0
        change = (marks[part] - before[part] - plan.momentum**2 * velocity[part]) / (1 + plan.momentum)
        velocity[part] = plan.momentum * velocity[part] + change
        inside = np.flatnonzero(np.abs(change) > 1e-6).tolist()
        for member in inside:
            given = before[part].copy()
            given[member] += change[member] * len(inside)
            offers = (call for call in record.calls_of(member) if call.kind == "mean" and call.round == step.round)
            fitting = [call for call in offers if call.made <= step.began and np.allclose(given, call.marks[part])]
            assert fitting, f"a stale value of member {member} in {step}"
            step.calls[member] = fitting[-1]  # with overlap, the tokens of earlier rounds may add up to the same
            assert plan.weight(member, step.round), f"member {member} has no weight, and is in {step}"
        if plan.has_matrices:  # each row has had the training of one mark, and the noise of the quantization
            rows = step.leaves[f"{part} matrix"][:MARKS].mean(axis=1)
            assert np.allclose(rows, marks[part], atol=0.05 * marks.max()), f"a wrong matrix in {step}"
        before = marks


def _check_repetition(record, process, round, lost_at):
    """A round whose mean is lost comes again, unless the others have made it. Until then, no later call counts."""
    later = [(time, number) for time, number in process.rounds if time >= lost_at]
    if not later:
        return
    time, number = later[0]
    made = sum(step.committed <= time for step in record.means)
    assert number == round or made > round, f"member {process.member} does not repeat round {round}"
    for step in record.steps:
        call = step.calls.get(process.member)
        assert call is None or call.round <= round or call.made > time, f"a void round counts in {step}"
