"""Judges the results of `group.average` and `group.sum`."""

from tests.script.course_backend.histories.plan import FEWEST_MASKED, ROUNDS
from tests.script.course_backend.histories.record import AFTER, BEFORE, Breach, is_close, rounds_in, sites_in


class Contents:
    """The values that a result consists of; see script.py."""

    def __init__(self, result):
        self.shares = result[0]
        self.sites = sites_in(self.shares)
        self.calls = {round(result[1, site] / self.shares[site]) for site in self.sites}
        self.models = {round(result[2, site] / self.shares[site]) for site in self.sites}
        self.call = min(self.calls, default=None)
        self.model = min(self.models, default=None)


def judge_calls(record):
    for note in record.of("empty"):
        if not (record.plan.faults or record.of("finish")) or note.round in (BEFORE, AFTER):
            yield Breach("a call without contributors, and without a cause", note)
    first = {}
    for note in record.of("pooled"):
        contents = Contents(note.result)
        if not _is_true_result(record, note, contents):
            yield Breach("wrong pooled result", note, note.result.tolist())
            continue
        yield from _judge_sites(record, note, contents)
        yield from _judge_age(record, note, contents)
        # A round whose mean was lost makes its call again, on the next model.
        model = None if record.plan.column.is_gossip or contents.call == AFTER else contents.model
        other = first.setdefault((contents.call, model), note)
        if not is_close(note.result, other.result) and not _may_be_split(record, note):
            yield Breach("two results of one call", note, f"node {other.site} got {other.contributors}")


def _may_be_split(record, note):
    plan = record.plan
    is_cut = any(fault.kind in ("freeze", "split") and fault.begin < note.time for fault in plan.faults)
    return plan.column.is_gossip and (is_cut or record.has_late_company(note))


def _is_true_result(record, note, contents):
    if len(contents.calls) != 1:
        return False
    for site in contents.sites:
        values = ((1, each.round, rounds_in(each.model)) for each in record.of("called", site=site))
        if not any(is_close(note.result[:, site] / contents.shares[site], value) for value in values):
            return False
    if note.round in (BEFORE, AFTER):
        return contents.call == note.round and is_close(contents.shares[[*contents.sites]], 1)
    if len(contents.models) > 1 and not record.plan.column.is_gossip:
        return False
    return contents.call in range(ROUNDS) and is_close(contents.shares, record.shares(contents.sites))


def _judge_sites(record, note, contents):
    plan = record.plan
    is_inside = note.site in contents.sites and contents.call == note.round
    is_repeated = record.is_repeated(note, "called")
    if note.contributors != contents.sites:
        yield Breach("wrong contributors of a call", note)
    if note.counted and not is_inside:
        yield Breach("counted, but not in the result", note)
    if is_inside and not note.counted and not is_repeated:
        is_alone = contents.sites == {note.site}
        yield Breach("own value as the result" if is_alone else "in the result, but not counted", note)
    if plan.column.is_masked and len(contents.sites) < FEWEST_MASKED:
        yield Breach("masked result of too few", note)
    expected = {each.site for each in record.of("called", round=contents.call)}
    if contents.call in range(ROUNDS):
        expected &= plan.weighted
    if not plan.faults and contents.sites != expected:
        yield Breach("a healthy site is not in a result", note)


def _judge_age(record, note, contents):
    """A result is of the call's own round, and of no model before that round's."""
    if note.round in (BEFORE, AFTER):
        return
    own_model = min(rounds_in(note.model), note.round + 1)
    if contents.call != note.round:
        yield Breach("result of another round", note)
    elif contents.model < own_model and not record.plan.column.is_gossip:
        yield Breach("result of an earlier model", note)
