"""Checks what the members were told about missed means against what the means contain."""

import itertools
import re

from p2pfl.peer_protocol.calls.misses import MeanMissed
from p2pfl.peer_protocol.status.counts import MeansCounted


def _tallied(plan, record):
    """The steps that the events speak of, by their numbers there."""
    if plan.has_rounds:
        return {step.round + 1: step for step in record.means}
    return {step.number: step for step in record.steps}


def check_misses(plan, record, process, reasons):
    """A running member is told once of each streak of misses. `reasons`: the true ones, by missed step."""
    steps = _tallied(plan, record)
    who = f"member {process.member}"
    told = []  # the last step that each event names
    for time, event in process.told(MeanMissed):
        numbers = [int(number) for number in re.findall(r"\d+", event.missed)]
        named = [steps[number] for number in range(numbers[0], numbers[-1] + 1)]
        assert all(step in reasons for step in named), f"{who} was counted, and gets {event!r}"
        true = set().union(*(reasons[step] for step in named))
        if named[-1].began < process.entered:  # it cannot know what has kept the process before it away
            true.add("not running")
        assert event.reason in true, f"{who} gets {event!r} at {time:.2f}, and the truth is {true}"
        told.append(named[-1])
    streaks = [list(run) for is_missed, run in itertools.groupby(steps.values(), reasons.__contains__) if is_missed]
    for streak in streaks:
        events = sum(step in told for step in streak)
        assert events <= 1, f"{who} is told {events} times of the misses from {streak[0]} on"
        for step in streak:
            is_running = process.entered < step.began and process.learnt_of(step) < process.left
            assert events or not is_running or "no weight" in reasons[step], f"{who} is not told of {step}"


def check_closing_counts(plan, record):
    """Each member ends with the true counts, unless all were in all. One that leaves earlier has those until then."""
    steps = list(_tallied(plan, record).values())

    def counts(total):
        return {f"host{member}": sum(member in step.calls for step in steps[:total]) for member in range(plan.count)}

    is_complete = all(len(step.calls) == plan.count for step in steps)
    for member in range(plan.count):
        closing = [(event.total, event.counts) for _, event in record.processes_of(member)[-1].told(MeansCounted)]
        true = [] if is_complete else [(len(steps), counts(len(steps)))]
        assert closing == true, f"member {member} closes with {closing}, and the truth is {true}"
    for process in record.processes.values():
        for _, event in process.told(MeansCounted):
            assert event.counts == counts(event.total), f"member {process.member} leaves with {event!r}"
