"""The summary of a simulated script, for people."""

from collections.abc import Iterator, Sequence

from p2pfl.course.runs.rehearsals import Rehearsal
from p2pfl.course.runs.verdict_lines import OWN_MODELS_NOTE
from p2pfl.host.monitoring.words import counted, number, size
from p2pfl.peer_protocol.status.pooled import MEAN, PooledNumber, shown_name
from p2pfl.text import aligned, joined, one_line

__all__ = ["duration", "summary_lines"]

_MOST_NUMBERS = 20  # `p2pfl report` has all
_LEFT_OUT = "It leaves out masking, saving to disk, packet loss and TCP's slow start."
_CHECK_LABELS = {
    "agrees": "The restart check has passed",
    "differs": "The restart check has FAILED",
    "stops": "The restart check has FAILED",
    "unknown": "The restart check has no answer",
}


def summary_lines(rehearsal: Rehearsal) -> list[str]:
    """The time of the run, a row for each site, and the last pooled numbers beside those of the baselines."""
    lines = [*_of_sites(rehearsal), *_of_numbers(rehearsal), *(f"note: {note}" for note in rehearsal.notes)]
    if (check := rehearsal.restart_check) is not None:
        lines.append(f"{_CHECK_LABELS[check.verdict]}: {check.sentence}")
    return [one_line(line) for line in lines]


def duration(seconds: float) -> str:
    """A time with three digits.

    >>> duration(12.34), duration(2040), duration(7300), duration(620_000)
    ('12.3 s', '34 min', '2.03 h', '7.18 days')
    """
    for unit, length in (("days", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:.3g} {unit}"
    return f"{seconds:.3g} s"


def _of_sites(rehearsal: Rehearsal) -> Iterator[str]:
    seconds = rehearsal.virtual_seconds
    made = f"{counted(rehearsal.means, 'round')} with {counted(len(rehearsal.sites), 'site')}"
    if rehearsal.has_ended:
        yield f"Predicted duration: {duration(seconds)}, for {made}. {_LEFT_OUT}"
    else:
        yield f"The run was stopped after {duration(seconds)} of simulated time, and {made}."
    rows = [
        (
            site.name,
            size(site.sent_bytes),
            f"{min(1.0, site.training_seconds / seconds) if seconds else 0:.0%} of the time",
            f"in {site.counted} of {rehearsal.means}",
            str(site.restarts),
        )
        for site in rehearsal.sites
    ]
    yield from (f"  {line}" for line in aligned([("site", "sends", "trains", "counted", "restarts"), *rows]))
    if rehearsal.course:
        sent = f"; the server side sends {size(rehearsal.coordinator_bytes)}" if rehearsal.coordinator_bytes else ""
        yield f"the algorithm is {rehearsal.course}{sent}"
    for name, restarts in rehearsal.server_restarts.items():
        if restarts:
            yield f"{name} had {counted(restarts, 'restart')}"
    if rehearsal.has_ended and (stuck := [site.name for site in rehearsal.sites if not site.has_ended]):
        yield f"note: the script has not ended at {joined(stuck)}: the others had left before it could"


def _of_numbers(rehearsal: Rehearsal) -> Iterator[str]:
    shown = [each for each in rehearsal.baselines if not each.refusal]
    runs = {"together": _last(rehearsal.history)} | {str(each.name): _last(each.history) for each in shown}
    names = list(runs["together"])[:_MOST_NUMBERS]
    rows = [(name, *(number(last[name]) if name in last else "" for last in runs.values())) for name in names]
    if rows:
        yield from (f"  {line}" for line in aligned([("last value", *runs), *rows]))
    elif rehearsal.baselines:
        yield "note: the script pools no number to compare; add a call such as group.average({'loss': loss}, weight=n)"
    if rehearsal.of_own_models:
        yield f"note: {OWN_MODELS_NOTE}"
    if rehearsal.baselines:
        yield f"together: {rehearsal.rows}"
    for each in rehearsal.baselines:
        yield f"{each.name} is not shown: {each.refusal}" if each.refusal else f"{each.name}: {each.rows}"


def _last(history: Sequence[PooledNumber]) -> dict[str, float]:
    return {shown_name(each): each["value"] for each in history if each["name"] != MEAN}
