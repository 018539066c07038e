"""Collects the notes of a simulation. The command line prints them, and a program gets them in its log."""

import logging
from collections.abc import Iterable
from itertools import islice
from typing import Any

from p2pfl.course.build import Setup
from p2pfl.course.building.notes import attack_notes, compression_notes, data_notes, privacy_notes, topology_notes
from p2pfl.course.config import Config, to_mapping
from p2pfl.course.permission import code_notes, reaches
from p2pfl.course.policy.exposure import exposure_notes
from p2pfl.course.policy.terms import Terms
from p2pfl.course.runs.divergence import diverging
from p2pfl.course.simulation.run import Outcome
from p2pfl.learn.import_path import names_object
from p2pfl.node.events import Event, UpdateMissing
from p2pfl.node.own_roles import RoleStopped
from p2pfl.rounds.finish.events import ModelRefused, NotAgreed
from p2pfl.rounds.secure.cuts import SumDistorted, SumDominated
from p2pfl.rounds.secure_settings import PLAIN_NOTE
from p2pfl.sim.report import Round, Unbalanced
from p2pfl.tables.vertical.matching import CategoriesRare, ColumnsRefused, ColumnsSelected, IdsDiffer
from p2pfl.text import log_line, one_line

__all__ = ["SHOWN", "NoteLog", "failure_lines", "round_lines", "start_lines"]

log = logging.getLogger("p2pfl.app")

SHOWN = (
    UpdateMissing, ModelRefused, NotAgreed, SumDominated, IdsDiffer, CategoriesRare, ColumnsRefused, ColumnsSelected,
)  # fmt: skip
"""Events that the user hears of, whichever seat has them."""
_MAX_NAMED = 5  # failed seats to list by number


def start_lines(setup: Setup) -> list[str]:
    """The notes and warnings about a course and its data, for the time before its first round."""
    config = setup.config
    notes = [
        *(code_notes(config) if _imports_code(config) else ()),
        *topology_notes(config),
        *(note for note in privacy_notes(config) if note != PLAIN_NOTE),  # a simulation has nobody to hide from
        *exposure_notes(Terms(to_mapping(config))),
        *attack_notes(config),
        *compression_notes(config),
        *data_notes(setup),
    ]
    if setup.kind.trains:
        from p2pfl.course.building.model_notes import training_notes  # noqa: PLC0415 - loads torch

        notes += training_notes(setup)
    return [*(f"note: {note}" for note in notes), *(f"WARNING: {warning}" for warning in setup.noise_warnings)]


def _imports_code(config: Config[Any]) -> bool:
    """Whether a course names other code than the objects that its program has handed over."""
    return any(reach.is_code and not names_object(reach.value) for reach in reaches(config))


def round_lines(setup: Setup, done: Round) -> list[str]:
    """The warnings about the metrics of a round."""
    warning = diverging(done.round, done.metrics, len(setup.dataset.classes)) if done.metrics else ""
    return [warning] if warning else []


def failure_lines(outcome: Outcome) -> list[str]:
    """The reasons why a run has failed although it came to its end."""
    named = islice(outcome.hopeless.items(), _MAX_NAMED)
    reasons = [f"training failed on seat {seat} in every round; the last error: {error}" for seat, error in named]
    if len(outcome.hopeless) > _MAX_NAMED:
        reasons.append(f"so did training on {len(outcome.hopeless) - _MAX_NAMED} more seats")
    if outcome.broken_workers and not outcome.hopeless:
        reasons.append(f"the workers could not train at the end: {outcome.broken_workers}")
    if outcome.skipped_most:
        reasons.append(f"{outcome.reason} by all honest nodes; set course.robust if some nodes lie about rounds")
    if outcome.divergence:
        reasons.append(outcome.divergence)
    return [f"FAILED: {reason}" for reason in reasons]


class NoteLog:
    """Logs lines as warnings, which Python shows unless it is told not to. The runs of a sweep share one."""

    def __init__(self) -> None:
        self._lines: set[str] = set()
        self._kinds: set[tuple[str, type[Event], str]] = set()

    def say(self, lines: Iterable[str], run: str = "") -> None:
        """Log each line that is new. `run`: the name of the run of a sweep that the lines are about."""
        for line in lines:
            named = f"{run}: {line}" if run else line
            if named not in self._lines:
                self._lines.add(named)
                log_line(log, logging.WARNING, one_line(named))

    def notice(self, seat: int, event: Event, run: str = "") -> None:
        """Log the first event of each kind that the command line warns of. There may be a million more."""
        if not isinstance(event, (*SHOWN, SumDistorted, Unbalanced, RoleStopped)):
            return
        kind = (run, type(event), event.setting if isinstance(event, SumDistorted) else "")
        if kind not in self._kinds:
            self._kinds.add(kind)
            self.say([str(event) if isinstance(event, Unbalanced) else f"seat {seat}: {event}"], run)
