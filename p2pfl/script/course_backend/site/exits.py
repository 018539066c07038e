"""Decides whose exits from the loop count together with this script's. pooling/referee.py judges them.

A `break` does not say whether it is meant to end the run. If all sites that have seen the same numbers leave, as in
early stopping, it is. If one leaves alone, the others go on.
"""

from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import CallOutcome

__all__ = ["company_of_exit"]


def company_of_exit(
    meeting: ScriptMeeting, round: int, outcome: CallOutcome | None, seats_in_mean: tuple[int, ...] | None
) -> tuple[int, ...]:
    """The seats that must leave the loop too if the run is to end; see `LoopExit.company`.

    `outcome`: of the last pooled call. `seats_in_mean`: the sites in this round's mean, or None before it has one.
    """
    course = meeting.course
    everybody = tuple(course.sites)
    company = everybody
    # A script stops because of numbers that it has pooled, so their sites are a better guide than those of the mean.
    if outcome is not None and outcome.place.round == round:
        company = outcome.callers
    elif course.returns_means and seats_in_mean is not None:
        company = seats_in_mean
    if meeting.seat in company and _is_whole_round(course, len(company)):
        return company
    return everybody


def _is_whole_round(course: ScriptCourse, sites: int) -> bool:
    """Whether so many sites that have pooled a number stand for their round, and so can end the run."""
    is_majority = 2 * sites > len(course.sites)
    if course.is_asynchronous:  # The others train meanwhile, so a few sites are not the whole round.
        return is_majority
    if not course.is_in_step:  # The sites of a sampled round may be any number.
        return True
    if course.has_server:  # The last site that is linked must not end the run by its Ctrl-C.
        return sites > 1
    return is_majority  # In gossip, the other side of a split trains on.
