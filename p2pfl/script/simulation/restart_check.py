"""Finds out whether a restart changes what a script trains, from runs with and without kills.

These runs have no masks and no quantization, whose rounding is random and new after each restart. Their models are then
equal bit for bit, so no tolerance has to tell a small loss of state from rounding that the training has amplified.
"""

from collections.abc import Callable
from itertools import groupby
from typing import NamedTuple

from p2pfl.course.runs.rehearsals import RestartCheck
from p2pfl.script.simulation.record import GroupRecord, RoundPlace

__all__ = ["check_restart"]


class _Parting(NamedTuple):
    """The first difference between two runs."""

    place: RoundPlace
    is_in_script: bool
    """False if the sites have trained alike, and the group has made something else of it."""


def check_restart(new_record: Callable[[str], GroupRecord], play: Callable[[GroupRecord], str]) -> RestartCheck:
    """`play`: runs the script for a record, and returns a sentence if it has failed."""
    unbroken = new_record("unbroken run")
    if failure := play(unbroken):
        return RestartCheck("unknown", f"without any kill, {failure}")
    killed = new_record("killed run")
    _plan_kills(unbroken, killed)
    if not any(site.kills_due for site in killed.sites):
        return RestartCheck("unknown", "no site was killed; let the script make two or more rounds of group.rounds")
    failure = play(killed)
    parting = _first_parting(unbroken, killed)
    restarts = sum(site.restarts for site in killed.sites)
    if not failure and parting is None:
        sentence = f"the models agree bit for bit in all {len(unbroken.models)} rounds, after {restarts} restarts"
        return RestartCheck("agrees", sentence)
    # Only if the script repeats itself can the restarts be blamed.
    repeated = new_record("second unbroken run")
    if second_failure := play(repeated):
        return RestartCheck("unknown", f"in a second run without any kill, {second_failure}")
    if (unseeded := _first_parting(unbroken, repeated)) is not None:
        sentence = (
            f"two unbroken runs already part in {_words(unseeded.place, unbroken)}; give a seed to each random "
            "generator that the script creates, use deterministic kernels, and read no clock and no file of an "
            "earlier run"
        )
        return RestartCheck("unknown", sentence)
    if failure:
        return RestartCheck("stops", f"after a restart, {failure}")
    assert parting is not None, "the runs would agree"
    return _difference(parting, unbroken)


def _plan_kills(unbroken: GroupRecord, killed: GroupRecord) -> None:
    """Kill every site twice in each loop, since sites may keep different state.

    In its second round, a site has state, and no cycle has come back to its beginning. After two thirds of its rounds,
    it also has what builds up later, and there are rounds left in which a loss can show.
    """
    for site in killed.sites:
        places = sorted(place for place, models in unbroken.models.items() if site.name in models)
        for _, of_loop in groupby(places, key=lambda place: place.loop):
            rounds = list(of_loop)
            if len(rounds) > 1:
                site.kills_due |= {rounds[1], rounds[2 * len(rounds) // 3]}


def _first_parting(one: GroupRecord, other: GroupRecord) -> _Parting | None:
    for place in sorted(one.models.keys() | other.models.keys()):
        if place not in one.models or place not in other.models:  # as when the script decides to stop early
            return _Parting(place, is_in_script=True)
        if one.models[place] != other.models[place]:
            is_first = place.round == 1  # that round begins with the script's own weights
            return _Parting(place, is_in_script=is_first or _starts(one, place) == _starts(other, place))
    return None


def _starts(record: GroupRecord, place: RoundPlace) -> dict[str, str]:
    return {name: models.start for name, models in record.models[place].items()}


def _difference(parting: _Parting, unbroken: GroupRecord) -> RestartCheck:
    place = parting.place
    where = _words(place, unbroken)
    if not parting.is_in_script:
        sentence = (
            f"the sites train alike until {where}, which the group begins differently after a restart; check without "
            "overlap, and without a course that has noise, masks, compression or rounds that do not wait"
        )
        return RestartCheck("unknown", sentence)
    sentence = (
        f"the models part in {where}, so a restart loses some of the script's state; keep counters, cursors and random "
        "generators in local=, and seed what is drawn before the loop"
    )
    return RestartCheck("differs", sentence, place.loop, place.round)


def _words(place: RoundPlace, record: GroupRecord) -> str:
    has_several_loops = any(each.loop > 1 for each in record.models)
    return f"round {place.round} of loop {place.loop}" if has_several_loops else f"round {place.round}"
