"""Judges what a site gets that returns from an outage: a place in the rounds, or all of a run that is over."""

from tests.script.course_backend.histories.means import LOST_MEAN
from tests.script.course_backend.histories.plan import DIAL_SECONDS, FEWEST_MASKED, ROUNDS
from tests.script.course_backend.histories.record import AFTER, BEFORE, Breach, is_close, rounds_in, sites_in

_CATCH_UP_SECONDS = 10  # to join a run or to pass through one, beside the site's own work
_IN_MINORITY = (
    "not the run's final model|lacks a final model"  # two absent sites cut a ring, and neither part may speak for it
)


def judge_returns(record):
    if not record.plan.column.samples:
        for number in range(ROUNDS):
            yield from _judge_attendance(record, number)
    for note in record.of("final"):
        yield from _judge_late_site(record, note)
    if record.plan.column.is_gossip:
        for note in record.of("mean"):
            yield from _judge_lone_round(record, note)


def _judge_attendance(record, number):
    plan = record.plan
    means = [note for note in record.of("mean", round=number) if note.counted]
    ends = [rounds_in(note.model) for note in record.of("break", "finish")]
    if not means or number >= min(ends, default=ROUNDS):  # some sites may have left their loops by then
        return
    begin = record.of("round", round=number)[0].time
    willing = plan.weighted - {plan.leaver} - ({plan.newcomer} & plan.withholding)
    healthy = {site for site in willing if _is_healthy(record, site, begin, means[-1].time)}
    for site in willing:
        holders = {note.site for note in record.of("mean", "final") if site in sites_in(note.model[number])}
        has_enough = len(healthy & plan.cluster_of(site)) >= FEWEST_MASKED  # or its edge server may have no sum
        if not holders and site in healthy and has_enough:
            yield Breach("a site that is back is not in a round", means[0], f"it lacks node {site}")
        elif holders <= {site} and plan.patience and not _may_miss_despite_patience(record, site):
            yield Breach("a site is left out despite patience", means[0], f"it lacks node {site}")


def _is_healthy(record, site, begin, end):
    """Whether the site could catch up before a round, and no fault has hit it or a server until its end."""
    plan = record.plan
    steps = [note for note in record.of("start", "enters", site=site) if note.time <= begin]
    catching_up = _CATCH_UP_SECONDS + plan.trainings[site]
    if steps and steps[-1].kind == "enters":
        since = steps[-1].time
    else:  # it is in an earlier run, and works in each that it passes through
        since = record.of("round")[0].time
        catching_up += plan.runs * (_CATCH_UP_SECONDS + plan.own_seconds)
    may_begin_without = plan.min_clients or any(fault.begin < since for fault in plan.faults)
    if may_begin_without and begin < since + catching_up:
        return False
    for fault in plan.faults:
        is_hit = site in fault.nodes or fault.nodes[0] not in plan.sites or fault.kind in ("split", "cut")
        back = fault.end + min(DIAL_SECONDS, fault.end - fault.begin) + catching_up
        if is_hit and fault.begin < end and begin < back:
            return False
    return True


def _may_miss_despite_patience(record, site):
    """An update that cannot be saved is not sent, and one that was in a lost sum enters no other."""
    has_full_disk = any(fault.kind == "disk" and site in fault.nodes for fault in record.plan.faults)
    return has_full_disk or any(record.was_warned(note, LOST_MEAN) for note in record.of("mean", "lost"))


def _judge_late_site(record, note):
    """A site that ends its loop after another has left the run gets what the run has stored. No warning replaces it."""
    column = record.plan.column
    gone = {(each.site, each.start) for each in record.of("closed") if each.time < note.time}
    gone -= {(each.site, each.start) for each in record.of("left")}  # the run went on without such a site
    if not gone or record.of("break", site=note.site) or _is_on_one_side(record.plan, note):
        return
    if column.is_gossip and record.has_late_company(note):
        return
    gone_sites = {site for site, _ in gone}
    finals = [each for each in record.of("final") if each.site in gone_sites and each is not note]
    if column.is_gossip:  # `break` leaves a site its own model, and only its next start shows the agreed one
        finals = [each for each in finals if not record.of("break", site=each.site, start=each.start)]
        finals = [each for each in finals if not record.was_warned(each, _IN_MINORITY)]
    has_one_model = not (column.is_gossip and column.is_masked)
    if has_one_model and finals and not any(is_close(note.model, each.model) for each in finals):
        yield Breach("a late site lacks the final model", note)
    for place in (BEFORE, AFTER):
        stored = [each.result for each in record.of("pooled", round=place) if (each.site, each.start) in gone]
        for own in record.of("pooled", "refused", site=note.site, start=note.start, round=place):
            if stored and not (own.kind == "pooled" and any(is_close(own.result, each) for each in stored)):
                yield Breach("a late site lacks a stored result", own)


def _is_on_one_side(plan, note):
    """In gossip, each side of a split may end the run by itself."""
    splits = (fault for fault in plan.faults if fault.kind == "split")
    return plan.column.is_gossip and any(fault.begin < note.time < fault.end + DIAL_SECONDS for fault in splits)


def _judge_lone_round(record, note):
    finished = {each.site for each in record.of("final", "left") if each.time < note.time}
    is_last = finished >= set(record.plan.sites) - {note.site}
    if is_last and sites_in(note.model[note.round]) == {note.site}:
        yield Breach("a round alone after the others have finished", note)
