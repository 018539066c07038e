"""The warnings of a script's run, as the other parties of its job may read them.

A warning's own text may quote the data, or name a path. So only its kind and its round leave the site, and the reader
has the words.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from p2pfl.errors import JournalError
from p2pfl.node.events import Bystander, Event, Observer
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.studies.jobs.store import load, save
from p2pfl.text import joined, one_line

__all__ = ["MOST_WARNINGS", "RunWarning", "WarningLog", "sentences_of", "stored_warnings"]

MOST_WARNINGS = 200  # of one site in one job; it has one of each kind for each of its runs
# By the names of the events. `{sites}` stands for those that have warned; without it, the finding is about the run.
_KINDS = {
    "RoundSatOut": "{sites} has sat out as an outlier",
    "MeanLost": "a mean was lost, so the sites have trained that round further",
    "MeanMissed": "a mean lacks {sites}",
    "ResultIncomplete": "a pooled number lacks a site",
    "LoopLeftAlone": "{sites} has left the loop before the others",
    "LocalStateUnsaved": "the local state at {sites} is not saved, so a restart would lose it",
    "LocalStateDamaged": "a file with the local state at {sites} is damaged",
    "NoiseWarning": "the privacy budget at {sites} is spent",
    "RunForked": "the sites' results contradict each other",
    "HistoryIncomplete": "the curves at {sites} lack some numbers",
}
_UNKNOWN_KIND = "{sites} has a warning of an unknown kind; see training.log there"


@dataclass(frozen=True, slots=True)
class RunWarning:
    """The first warning of one kind in one run."""

    kind: Annotated[str, Meta(max_length=100)]
    run: Annotated[str, Meta(max_length=200)]
    round: int
    """The last one that the script's process had ended before it; 0 if none."""


def stored_warnings(file: Path) -> list[RunWarning]:
    """Raises JournalError."""
    return load(file, list[RunWarning]) or []


class WarningLog(Bystander, Observer):
    """Keeps the warnings of one `Group` of a job's script in a file, for the site's service."""

    def __init__(self, file: Path, run: str) -> None:
        self._file = file
        self._run = run
        self._rounds = 0

    def push(self, event: Event) -> None:
        if isinstance(event, RoundAveraged):
            self._rounds = event.round
        kind = type(event).__name__
        if kind in _KINDS and event.level >= logging.WARNING:
            self._keep(kind)

    def _keep(self, kind: str) -> None:
        with suppress(JournalError):  # the site's log has the warning, and the run reports a full disk itself
            kept = stored_warnings(self._file)
            is_new = all((each.kind, each.run) != (kind, self._run) for each in kept)
            if is_new and len(kept) < MOST_WARNINGS:
                save(self._file, [*kept, RunWarning(kind, self._run, self._rounds)])


def sentences_of(by_site: Mapping[str, Iterable[RunWarning]]) -> tuple[str, ...]:
    """A sentence for each kind in each run, the earliest first. `by_site`: by the sites' names."""
    found: dict[tuple[str, str], dict[str, int]] = {}
    for site, warnings in by_site.items():
        for each in warnings:
            found.setdefault((each.run, each.kind), {})[site] = each.round
    ordered = sorted(found.items(), key=lambda item: (item[0][0], min(item[1].values())))
    return tuple(_sentence(run, kind, rounds) for (run, kind), rounds in ordered)


def _sentence(run: str, kind: str, rounds: Mapping[str, int]) -> str:
    words = _KINDS.get(kind, _UNKNOWN_KIND).format(sites=joined(sorted(rounds), most=5))
    first = min(rounds.values())
    when = f"from round {first + 1} on" if first else "since a start of the script"  # it may have resumed in any round
    where = f"in the run {run!r}, " if run else ""
    return one_line(f"{where}{when}: {words}")
