"""Judges when a run ends, what each site ends with, and how long the sites wait."""

import errno
import os
import re
from itertools import pairwise

import numpy as np

from tests.script.course_backend.histories.plan import DIAL_SECONDS, FEWEST_MASKED, IDLE_SECONDS, ROUNDS
from tests.script.course_backend.histories.record import Breach, Note, is_close, rounds_in

_NOT_FINAL = r"final model|not be the final one|training ends unfinished|was stopped after"
_FINISHED_WITHOUT = r"has finished without this site"
_SHORTAGE_SECONDS = 60  # for which too few sites wait, before their loops end
CANNOT_TAKE_UP = "cannot take up"
_ADVICE = r"(?i)start.* again|restart"


def judge_end_of_run(record):
    yield from _judge_leavers(record)
    yield from _judge_order(record)
    yield from _judge_length(record)
    yield from _judge_final_models(record)


def judge_ends(record):
    """Judges the whole scripts, with all their runs."""
    for note in record.of("crash"):
        yield Breach("crash", note)
    for site in record.plan.sites:
        yield from _judge_exit(record, site)
    for note in record.of("error", "refused"):
        yield from _judge_error(record, note)
    yield from _judge_waits(record)


def _has_missed_the_end(record, site):
    """Whether a fault has kept this site away until other sites had left their loops."""
    plan = record.plan
    ends = [note.time for note in record.of("final") if note.site != site]
    for fault in plan.faults:
        is_hit = site in fault.nodes or fault.kind == "split"
        back = fault.end + min(DIAL_SECONDS, fault.end - fault.begin)  # the pauses grow with the outage
        if is_hit and fault.kind != "cut" and any(time < back for time in ends):
            return True
    return False


def _is_stranded(record, time):
    """Whether only an operator can help by now: all sites have exited, apart from those that have missed an end."""
    if record.plan.does_server_stay:
        return False
    ended = {note.site for note in record.of("end") if note.time < time}
    return bool(ended) and all(_has_missed_the_end(record, site) for site in record.plan.sites if site not in ended)


def _judge_exit(record, site):
    plan = record.plan
    if not record.of("end", "waiting", site=site) and not record.of("crash"):
        yield Breach("never ends", Note(plan.horizon, site, 0, "missing"))
    for note in record.of("stranded", site=site):
        if not _is_stranded(record, note.time):
            yield Breach("waits although others could help", note)
        elif not re.search(_ADVICE, note.text):
            yield Breach("a late site is not told to start another script again", note)
    for note in record.of("waiting", site=site):
        is_behind = any(each.run > note.run for each in record.of("final"))
        yield Breach("locked out of a later run" if is_behind else "never ends", note)


def _judge_error(record, note):
    plan = record.plan
    faults = [fault for fault in plan.faults if fault.begin <= note.time and fault.kind != "stop"]
    disks = [fault for fault in faults if fault.kind == "disk" and note.site in fault.nodes]
    if plan.backup_round is not None and CANNOT_TAKE_UP in note.text:
        if "needs more than that model" in note.text and not plan.column.optimizer:
            yield Breach("a restored server stops without a cause", note)
    elif plan.column.is_gossip and plan.column.is_masked and _FINISHED_WITHOUT in note.text:
        if not _has_missed_the_end(record, note.site):  # after `break`, only the end of the block can raise it
            yield Breach("a site lacks its model without a cause", note)
    elif note.site not in plan.sites:
        [start] = record.of("serves", site=note.site, start=note.start)
        if not any(fault.begin <= start.time < fault.end for fault in disks):  # a node refuses to start on a full disk
            yield Breach("a server stops", note)
    elif not (disks and os.strerror(errno.ENOSPC) in note.text):  # a site may stop, if it says why
        is_split = any(fault.kind == "split" for fault in faults)  # loses several
        is_single = len({(fault.kind, fault.begin) for fault in faults}) <= 1  # a restart of all sites is one fault
        if is_single and not (is_split and note.kind == "refused"):
            yield Breach("error under a single fault", note)


def _judge_order(record):
    """No site's round falls. A restart may only repeat the round before, for its local state or its calls."""
    for site in record.plan.sites if record.plan.column.servers == ("server",) else ():
        for before, note in pairwise(record.of("round", site=site)):
            if note.round < before.round - (note.start != before.start):
                yield Breach("a site's round falls", note, f"after round {before.round}")


def _judge_leavers(record):
    plan = record.plan
    for note in record.of("left"):
        is_early = rounds_in(note.model) < ROUNDS
        if plan.column.settings and is_early and not plan.faults and not record.was_warned(note, r"finish\(\)"):
            yield Breach("a site that leaves is not told of finish()", note)


def _has_run_short(record, final):
    """Whether a loop was given up, with a warning, as too few remained beside a site that has left or has no weight."""
    plan = record.plan
    willing = plan.weighted - {note.site for note in record.of("left")}
    if willing == set(plan.sites) or not record.was_warned(final, "too few sites are left"):
        return False
    for fault in plan.faults:
        if fault.begin < final.time < fault.end + _SHORTAGE_SECONDS:
            willing = willing & set(fault.nodes) if final.site in fault.nodes else willing - set(fault.nodes)
    return len(willing & plan.cluster_of(final.site)) < FEWEST_MASKED


def _judge_length(record):
    plan = record.plan
    last = max(record.of("final"), key=lambda note: rounds_in(note.model), default=None)
    if last is None:
        return
    rounds = rounds_in(last.model)
    least = min((rounds_in(note.model) for note in record.of("break", "finish")), default=ROUNDS)
    if rounds < least and not _has_run_short(record, last):
        yield Breach("the run ends early", last)
    most = ROUNDS
    if not plan.faults and len(plan.stoppers) == len(plan.sites):
        most = plan.stop_after
    elif not (plan.faults and (plan.column.is_gossip or plan.column.samples)):  # there, the others may be far ahead
        # The others may complete the round that they have begun.
        for note in record.of("finished"):
            known = max(rounds_in(each.model) for each in record.of("mean") if each.time <= note.time)
            most = min(most, known + 1)
    if rounds > most:
        yield Breach("the run goes on after its end", last)


def _judge_final_models(record):
    column = record.plan.column
    most = max((rounds_in(note.model) for note in record.of("mean", "final")), default=0)
    finals = [note for note in record.of("final") if _is_called_final(record, note)]
    for note in finals:
        if column.is_gossip and column.is_masked:  # agreeing on one model would show what the masks hide
            rounds = min(most, record.plan.stop_after)
            has_no_sum = record.was_warned(note, f"round {rounds} aggregates nothing", 0)  # it keeps its own model
            is_final = rounds_in(note.model) >= rounds or (has_no_sum and not record.plan.weights[note.site])
        elif column.is_gossip:
            is_final = is_close(note.model, finals[0].model)
        else:
            is_final = rounds_in(note.model) == most  # means.py compares the numbers
        if not is_final:
            yield Breach("ends without the final model or a reason", note)


def _is_called_final(record, note):
    """False if the site has left by its own `break`, or was told why it lacks the final model."""
    if record.of("break", site=note.site, start=note.start):
        return False
    if not record.plan.faults:
        return True
    if record.plan.column.is_gossip and record.plan.column.is_masked and record.was_warned(note, _FINISHED_WITHOUT):
        return False  # no site may hand out its model; this one may still train once more, for a call
    since = record.of("start", "trained", site=note.site, start=note.start)[-1].time
    return not record.was_warned(note, _NOT_FINAL, since)


def _judge_waits(record):
    progress = record.of("start", "mean", "lost", "pooled", "empty", "refused", "final", "saved", "closed", "end")
    for before, note in pairwise(progress):
        idle = sum(_can_go_on(record, time) for time in np.arange(before.time, note.time))
        if idle > IDLE_SECONDS and not _is_stranded(record, note.time):
            yield Breach("long idle wait", note, f"nothing since {before.time:.2f}")


def _can_go_on(record, time):
    """Whether all nodes are up, or the only fault is a dead site that the rounds can do without."""
    plan = record.plan
    present = [fault for fault in plan.faults if fault.begin <= time < fault.end]
    if not present:
        return True
    if present == [plan.hang]:  # the operators leave that site out; once the others have ended, only it is left
        others = set(plan.sites) - set(plan.hang.nodes)
        return not others <= {note.site for note in record.of("saved") if note.time <= time}
    if plan.patience or plan.withholding:
        return False
    fault, *others = plan.faults
    if others or fault.kind != "kill" or fault.nodes[0] not in plan.sites or plan.column.has_fixed_size:
        return False
    has_begun = any(note.time < fault.begin for note in record.of("mean"))
    return has_begun and not any(note.time <= time for note in record.of("final"))
