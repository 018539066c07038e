"""Saves a site's local state when a round ends, restores it, and says when it does not match the global model."""

import math
import os
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfl.errors import ConfigError
from p2pfl.formats.group_states import upgraded_local_facts
from p2pfl.node.events import Event, Note, Trouble
from p2pfl.privacy.gate import Gate
from p2pfl.script.local.draws import DrawWatch
from p2pfl.script.local.files import LocalFiles, SavedState, SiteRanks
from p2pfl.script.local.first_steps import FirstSteps
from p2pfl.script.local.objects import LocalObjects
from p2pfl.sums.trees.packing import Packer

if TYPE_CHECKING:
    from p2pfl.script.local.optimizer_state import OptimizerState

__all__ = ["LocalState", "LocalStateBehind", "LocalStateDamaged", "LocalStateUnsaved", "LoopPlace"]

_SCHEDULE = "a scheduler in the local state is off by the same number of rounds, unless you step it by round.number"


@dataclass(frozen=True, slots=True)
class LocalStateBehind(Note):
    """The local state has seen fewer rounds than the global model, or more, as that of a newcomer has."""

    rounds: int
    """Those that they lack; negative if they are ahead."""


@dataclass(frozen=True, slots=True)
class LocalStateUnsaved(Trouble):
    """The local state cannot be saved."""

    sentence: str

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


@dataclass(frozen=True, slots=True)
class LocalStateDamaged(Trouble):
    """A file with the local state is skipped."""

    problem: str

    def __str__(self) -> str:
        return f"WARNING: {self.problem}; the save before it is loaded"


class LoopPlace(NamedTuple):
    """Says where a loop keeps its files. Rank 0 tells it to the other ranks."""

    home: str | None
    """None without a folder."""
    stage: int
    origin: str
    skips_rounds: bool = False
    """Whether a site gets only some of the rounds by design. That needs no warning."""
    is_replay: bool = False
    """Whether the first round begins from its own start, although it has its mean; see unended.py."""
    last_counted: int = 0
    """This site was in the mean of this round, from 1, or of a later one."""
    is_last_known: bool = False
    """Whether it was in no later one."""


class LocalState:
    """That of one loop on one rank. All methods block, and all ranks call them together, except for `leave`."""

    def __init__(self, objects: LocalObjects, ranks: SiteRanks, tell: Callable[[Event], object]) -> None:
        self.is_round_discarded = False
        """Whether the present round must leave no trace in the objects. `undo_round` then ends it."""
        self._objects = objects
        self._ranks = ranks
        self._tell = tell
        self._files: LocalFiles | None = None
        self._rounds = 0  # after which the objects have their present state
        self._number = 0  # of the present round
        self._seen = 0  # the rounds that they have taken part in
        self._first_settings: dict[str, float] = {}  # as the script has given them at its first start
        self._pace = 1.0  # the rounds of the group for each of those, when they were loaded
        self._is_saved = True
        self._has_ended_round = False  # since the loop began
        self._saves = False  # whether the last round was saved, as it is if any rank needs that
        self._steps: FirstSteps | None = None  # with a folder
        self._draws: DrawWatch | None = None  # likewise
        self._missing: tuple[str, str] | None = None  # the cause and the cure, if the folder lacks some of its state
        self._problem: tuple[str, str] | None = None  # the same, if an optimizer could not be restored
        self._has_failed = False  # in the last save
        self._skips_rounds = False
        self._last_sent = math.inf  # no update of a later round has left before this start
        self._process = os.getpid()
        self._turn = threading.Lock()  # the thread of a cancelled save goes on, and `leave` must wait for it

    @property
    def is_needed(self) -> bool:
        """Whether a restart would need a save, if only for the generators that shuffle the data."""
        return bool(self._objects) or (self._draws is not None and self._draws.has_drawn)

    @property
    def will_save(self) -> bool:
        """Whether the end of the present round is saved."""
        return self._files is not None and not self.is_round_discarded

    def restore(
        self, place: LoopPlace, tensors: Iterable[Any], rounds: int, *, goes_on: bool, is_discarded: bool = False
    ) -> bool:
        """Load the last save, for a global model after so many `rounds`. Returns whether there was one.

        `tensors`: those of the model. `goes_on`: whether a round follows. `is_discarded`: whether the script runs that
        only to reach a call after its mean. Raises ConfigError and JournalError.
        """
        self._rounds = rounds
        self._skips_rounds = place.skips_rounds
        self._last_sent = place.last_counted if place.is_last_known else math.inf
        if place.home is None:
            return False
        self._files = files = LocalFiles(Path(place.home), place.stage, place.origin, self._ranks)
        self._first_settings = self._objects.settings()
        tensors = list(tensors)
        self._objects.note_devices(tensors)

        def is_usable(save: SavedState) -> bool:
            """A replay runs all of its round, so it begins before a save from the middle of that."""
            return not (place.is_replay and save.about["is_cut_short"] and save.about["rounds"] > rounds)

        saved = files.read(is_usable)
        for problem in files.problems:
            self._tell(LocalStateDamaged(problem))
        if self._ranks.rank == 0:  # only rank 0's findings reach the gate
            self._steps = FirstSteps(Path(place.home), place.stage, place.origin)
        if saved is None:
            self._draws = DrawWatch(self._objects.generators, has_drawn=False)
            self._objects.file({})  # what cannot be saved is refused before any training
            self._find_missing(place, 0, rounds + is_discarded, goes_on=goes_on)
            if rounds and self._objects and not (place.skips_rounds or self._missing):
                self._tell_of_missing(files, rounds)
            return False
        saved = saved._replace(about=upgraded_local_facts(saved.about))
        self._load(files, saved, tensors)
        self._first_settings = saved.about["settings"]
        self._seen = saved.about["seen"]
        # A replay is needless if the site has died just after the save at the end of that round.
        self.is_round_discarded = is_discarded or (place.is_replay and saved.about["rounds"] > rounds)
        if self.is_round_discarded:
            rounds += 1
            self._rounds = rounds
        self._pace = rounds / max(self._seen, 1)
        self._draws = DrawWatch(self._objects.generators, has_drawn=saved.about["has_drawn"])
        self._find_missing(place, saved.about["rounds"], rounds, goes_on=goes_on)
        if self._missing is None:
            self._tell_of_lag(saved, goes_on=goes_on)
        return True

    def _find_missing(self, place: LoopPlace, saved: int, rounds: int, *, goes_on: bool) -> None:
        """Note if the site has been counted in a round after the `saved` ones, as after an old backup is restored."""
        assert self._files is not None, "it has a folder"
        counted = min(place.last_counted, rounds)
        # A kill just after a mean costs that round's state if the others go on. The run is then no unbroken one anyway.
        allowed = 1 if counted < rounds else 0
        if counted - saved > allowed and (goes_on or self._objects.named):
            self._missing = (
                f"this site was counted in round {counted}, but {self._files.pattern} has the local state of "
                f"{_rounds(saved)}",
                "restore the latest of those files",
            )

    def _restore_at_step(self, key: str, state: OptimizerState, is_new: bool) -> bool:
        """Load an optimizer that the script has built or completed only within the loop."""
        found = self._objects.found
        assert found is not None, "it has seen the step"
        waiting = self._objects.waiting.pop(state.form, None) or self._objects.waiting.pop(key, None)
        is_doubtful = waiting is not None and (is_new or waiting.is_on_trial)
        if waiting is not None and is_doubtful and not self._was_kept(state, is_on_trial=waiting.is_on_trial):
            waiting = None

        def load(saved: dict[str, Any]) -> None:
            if not state.load_at_step(saved, found.model.tensors, is_new=is_new):
                cause = f"the {state.kinds} trains tensors outside of the model, which the restart could not restore"
                self._problem = cause, "build it before the loop, and name it in local="

        if waiting is not None:
            waiting.load(SimpleNamespace(state_dict=dict, load_state_dict=load, param_groups=state.param_groups))
        if self._objects.callbacks is None:  # a trainer's schedule is set from the round, however far that moves it
            state.undo_catching_up(self._pace)
        return waiting is not None

    def _was_kept(self, state: OptimizerState, *, is_on_trial: bool) -> bool:
        """Whether this round had the saved optimizer before the restart, and not a new one."""
        had_moments = None if self._steps is None else self._steps.had_moments(state.form, self._number)
        if is_on_trial:
            return bool(had_moments) and not state.has_moments
        return had_moments is not False

    def check_saved(self, gate: Gate) -> None:
        """Raises PolicyError if a restart has lost some state, or would lose it. Without a folder, nothing resumes."""
        if self._files is None:
            return
        missing = self._missing if self._objects.is_lasting else None
        for problem in (missing, self._problem, None if self._steps is None else self._steps.problem):
            if problem is not None:
                gate.stop("unsaved_state", *problem)
        found = self._objects.found
        if found is None:
            return
        if not self._has_ended_round:  # from then on, each save finds out
            self._objects.pack_found(Packer())
        found.check_twins()
        if found.problem is not None:
            cause, cure = found.problem
            gate.stop("unsaved_state", f"{cause}, so a restart cannot restore the training", cure)

    def end_training(self) -> None:
        """Call it when the script asks for the mean."""
        if self._draws is not None:
            self._draws.look()
        if self._steps is not None:
            self._steps.end_training()

    def begin_round(self, number: int) -> None:
        """Note that the global model has got so many rounds."""
        if self._objects.found is not None:
            self._objects.found.round += 1
            self._objects.found.restore = self._restore_at_step
            if self._steps is not None:
                self._objects.found.note_step = self._steps.note
        if self._steps is not None:
            self._steps.begin_round(number, is_discarded=self.is_round_discarded)
        self._number = number
        if self.is_round_discarded:
            return
        if number > self._rounds and self._files is not None and not self._skips_rounds:
            self._tell_of_distance(number)
        self._rounds = number

    def undo_round(self, tensors: Iterable[Any]) -> None:
        """Load the save again that `restore` has loaded. Raises ConfigError and JournalError."""
        assert self._files is not None, "it has had a save"
        self.is_round_discarded = False
        if (saved := self._files.read()) is not None:
            self._load(self._files, saved, tensors)

    def _load(self, files: LocalFiles, saved: SavedState, tensors: Iterable[Any]) -> None:
        cure = f"delete {files.pattern} to begin the local state anew"
        about = upgraded_local_facts(saved.about)
        if about["rounds"] < min(self._rounds, self._last_sent) and not about["kinds"]:
            about["generators"] = {}  # an update that has left since may have their next numbers as its noise
        if about["rounds"] != self._rounds:  # it was saved only once, and has long been replaced
            about["found"] = {key: each for key, each in about["found"].items() if not each["is_on_trial"]}
        self._objects.load(saved.arrays, about, tensors, cure)

    def end_round(self, *, is_skipped: bool = False) -> None:
        """Save the objects. Raises ConfigError."""
        with self._turn:
            self._rounds += 1
            self._seen += 1
            self._has_ended_round = True
            self._missing = None
            while self._objects.waiting and not is_skipped:  # a quiet round may build no optimizer
                key, waiting = self._objects.waiting.popitem()
                if not waiting.is_on_trial:
                    kind = key.split()[0]
                    self._tell(Note(f"the script no longer has the {kind} of its last start, so that state is dropped"))
            if (files := self._files) is None:
                return
            if self._steps is not None:
                self._steps.end_round()
            # Ranks load only a save that all of them have.
            self._saves = any(self._ranks.exchange(self.is_needed))
            if self._saves:
                self._note_save(files.agree(self._write(files, is_cut_short=False)))

    def leave(self, *, has_averaged: bool) -> None:
        """Save what is due when the script leaves its loop. `has_averaged`: whether it leaves a round after the mean.

        It waits for no other rank, since that may be stuck in a collective after an error.
        """
        if (
            self._files is None or not (self._saves or self.is_needed) or os.getpid() != self._process
        ):  # a forked child drops its copy
            return
        with self._turn:
            if self.is_round_discarded or (self._is_saved and not has_averaged):
                return
            self._rounds += has_averaged
            self._seen += has_averaged
            try:
                self._note_save(self._write(self._files, is_cut_short=has_averaged))
            except ConfigError as error:  # `break` cannot raise
                self._tell(LocalStateUnsaved(str(error)))

    def _write(self, files: LocalFiles, *, is_cut_short: bool) -> str:
        facts: dict[str, Any] = {"rounds": self._rounds, "is_cut_short": is_cut_short, "settings": self._first_settings}
        facts |= {"seen": self._seen, "has_drawn": self._draws is not None and self._draws.has_drawn}
        return files.write(lambda about: self._objects.file(about | facts))

    def _note_save(self, problem: str) -> None:
        if problem and not self._has_failed:
            cure = "make room on that disk; until then, a restart gets the last local state that was saved"
            self._tell(LocalStateUnsaved(f"{problem}; {cure}"))
        self._has_failed = bool(problem)
        self._is_saved = not problem

    # -- sentences ---------------------------------------------------------------------------------------------------

    def _tell_of_lag(self, saved: SavedState, *, goes_on: bool) -> None:
        lacking = self._rounds - saved.about["rounds"]
        if (lacking > 0 or (lacking and goes_on)) and not self._skips_rounds:
            self._tell_of_distance(self._rounds)
        elif goes_on and saved.about["is_cut_short"] and str(self._objects):
            self._tell_of_cut(self._rounds)

    def _tell_of_distance(self, rounds: int) -> None:
        lacking = rounds - self._seen
        if not lacking or not str(self._objects):  # a repeated round has made up for a missed one
            return
        distance = f"{_rounds(abs(lacking))} {'older' if lacking > 0 else 'newer'}"
        sentence = f"the local state ({self._objects}) is {distance} than the global model after {_rounds(rounds)}"
        self._tell(LocalStateBehind(f"{sentence}, and is used as it is; {_SCHEDULE}", lacking))

    def _tell_of_missing(self, files: LocalFiles, rounds: int) -> None:
        sentence = (
            f"the local state ({self._objects}) begins anew, {_rounds(rounds)} behind the global model, since there "
            f"is no file {files.pattern}; if this site had one, restore it from a backup and start again; {_SCHEDULE}"
        )
        self._tell(LocalStateBehind(sentence, rounds))

    def _tell_of_cut(self, number: int) -> None:
        sentence = (
            f"the script has left round {number} after its mean, by break or an error, so the local state "
            f"({self._objects}) lacks the rest of that round, such as the step of a scheduler"
        )
        self._tell(LocalStateBehind(sentence, 0))


def _rounds(count: int) -> str:
    return "1 round" if count == 1 else f"{count} rounds"
