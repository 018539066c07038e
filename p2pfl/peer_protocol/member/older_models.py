"""Keeps a few older global models of a run, so that a user can go back to one from before an accident.

An older model is a hard link to the held file that has its array, or to the file of last_model.py, so keeping it
writes nothing. Nobody writes over a file with a second name. The link is
`older-model-STAGE-ROUNDS-HASH-STAMP.safetensors` in the run's home. The one from before a spoilt mean has
`.accident` before its suffix, and no later model replaces it.
"""

import asyncio
import logging
import re
import shutil
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.host.monitoring.status_file import is_of_group
from p2pfl.journal.disk import Folder
from p2pfl.journal.held import HeldFiles, array_key
from p2pfl.journal.state import State, nbytes, parse
from p2pfl.peer_protocol.calls.identity import loop_key
from p2pfl.peer_protocol.calls.lineage import Lineage, Stamp, is_replaced, stamp_of
from p2pfl.peer_protocol.calls.results import GroupState, StepResult
from p2pfl.sums.vectors import Vector

__all__ = [
    "ModelLinks", "OlderModel", "OlderModels", "drop_older_models", "member_disk", "older_models_in", "rounds_to_keep",
]  # fmt: skip

log = logging.getLogger(__name__)

_FILE = re.compile(r"older-model-(\d+)-(\d+)-([0-9a-f]+)(?:-(\d+)-(\d+))?(\.accident)?\.safetensors")
_PERIODS = (5, 25, 100)  # the models are then 1 to 5, 6 to 30, and 31 to 130 rounds old
_LONG_PERIODS = (1_000, 10_000, 100_000)  # A service may make 130 rounds in minutes, and be spoilt for days.
_SPARE_STATES = 4  # room for the held files that a member may still add, and for an optimizer's first state
_SPARE_BYTES = 1 << 24  # for votes, pledges and logs, beside a small model


class OlderModel(NamedTuple):
    """The global model of the loop in a stage, after so many rounds."""

    stage: int
    rounds: int
    digest: str
    home: Path
    precedes_accident: bool = False
    stamp: Stamp | None = None

    @property
    def path(self) -> Path:
        mark = ".accident" if self.precedes_accident else ""
        stamp = "" if self.stamp is None else f"-{self.stamp.version}-{self.stamp.name}"
        return self.home / f"older-model-{self.stage}-{self.rounds:06d}-{self.digest}{stamp}{mark}.safetensors"

    def keep_before_accident(self, file: Path) -> None:
        """Link the file that has this model. Raises OSError."""
        with suppress(FileExistsError):
            self._replace(precedes_accident=True).path.hardlink_to(file)

    def content(self) -> Vector:
        """Read the flat model. Raises JournalError."""
        state, about = self._parsed()
        for name, array in state.items():
            if about["arrays"].get(name, "").startswith(f"{self.digest} "):
                return array  # type: ignore[return-value]  # only arrays have keys, and a group's are numpy's
        raise JournalError("it has another model than its name says")

    def result(self) -> StepResult:
        """Read the model with its layout, for a folder that has lost its last state. Raises JournalError."""
        state, about = self._parsed()
        arrays = {key: state[name] for name, key in about["arrays"].items() if name in state}
        held = {**state, **{name: arrays[key] for name, key in about["arrays"].items() if key in arrays}}
        key = loop_key(self.stage)
        try:
            return GroupState.of({**held, "kinds": key, "params": self.content()}).results[key]
        except RemoteProtocolError as error:
            raise JournalError("the names of its tensors were in a file that is lost") from error

    def _parsed(self) -> tuple[State, Any]:
        file = Folder(self.home).read(self.path.name)
        if file is None:
            raise JournalError("it has just been deleted")
        return parse(file)


def older_models_in(home: Path) -> list[OlderModel]:
    """The models that a run keeps, the oldest first. The last one may still be the present model."""
    models = []
    for name in filter(None, (_FILE.fullmatch(path.name) for path in home.glob("older-model-*"))):
        stamp = Stamp(int(name[4]), int(name[5])) if name[4] else None
        models.append(OlderModel(int(name[1]), int(name[2]), name[3], home, bool(name[6]), stamp))
    return sorted(models, key=lambda model: (model.stage, model.rounds, model.precedes_accident))


def rounds_to_keep(rounds: Collection[int]) -> set[int]:
    """Choose among the older rounds of a loop. A period is represented by the first of its rounds that is there.

    >>> sorted(rounds_to_keep(range(137)))
    [100, 125, 135]
    >>> sorted(rounds_to_keep(range(123_457)))
    [100000, 120000, 123000, 123400, 123450, 123455]
    """
    kept = set()
    rest = sorted(rounds)
    for period in _periods_after(max(rounds, default=0)):
        if rest:
            first = next(each for each in rest if each // period == rest[-1] // period)
            kept.add(first)
            rest = [each for each in rest if each < first]
    return kept


def _periods_after(rounds: int) -> tuple[int, ...]:
    """A short run needs no room for the models of the long periods."""
    return _PERIODS if rounds < _LONG_PERIODS[0] else (*_PERIODS, *_LONG_PERIODS)


def member_disk(path: Path) -> Folder:
    """A folder within that of a member. A write that finds the disk full deletes the older models, and tries again."""
    return Folder(path, partial(drop_older_models, path))


def drop_older_models(path: Path) -> bool:
    """Delete those of all runs in the member's folder in which `path` lies. Returns whether there were any."""
    folder = next(filter(is_of_group, (path, *path.parents)), path)
    dropped = False
    for model in (model for home in (folder, *folder.glob("runs/*")) for model in older_models_in(home)):
        with suppress(OSError):  # the write that needs the room reports the disk
            model.path.unlink()
            dropped = True
    if dropped:
        log.warning("the disk of %s is nearly full, so its older models are deleted; free some space", folder)
    return dropped


class OlderModels:
    """Follows the committed states of one member."""

    def __init__(self, home: Path, place: Path, held: HeldFiles) -> None:
        """`place`: the folder of the held files."""
        self._home = home
        self._place = place
        self._held = held
        self._noted: tuple[int, int] | None = None  # the stage and the rounds of the last model
        self._latest: list[tuple[OlderModel, str]] = []  # the last two models, each with the key of its array
        self._lineage: Lineage = ()
        self._links = ModelLinks(home)

    async def note(self, state: GroupState) -> None:
        """Keep the present model if it is due, and delete those that are no longer needed."""
        if state.lineage != self._lineage:
            self._lineage = state.lineage
            for model in older_models_in(self._home):
                if is_replaced(state.lineage, model.stamp):
                    with suppress(OSError):  # the next vote reports the disk, and no export takes this model
                        await Folder(self._home).delete(model.path.name)
        common = max(state.loops, key=lambda each: each.call.position.stage, default=None)
        if common is None or (position := (common.call.position.stage, common.rounds)) == self._noted:
            return
        self._noted = position
        stamp = stamp_of(self._lineage, common.version)
        present = OlderModel(*position, common.digest, self._home, stamp=stamp)
        self._latest = [*self._latest[-1:], (present, array_key(common.content, common.digest))]
        await self._links.note(present, nbytes(state.held()), partial(self._file_of, common))

    def keep_before(self, stage: int, rounds: int) -> None:
        """Keep the model before a spoilt mean. Its held file lasts until a further state is saved. Raises OSError."""
        for model, key in reversed(self._latest):
            file = self._held.file_with(key)
            if model.stage == stage and model.rounds < rounds and file is not None:
                model.keep_before_accident(self._place / file)
                return

    def _file_of(self, common: StepResult) -> Path | None:
        file = self._held.file_with(array_key(common.content, common.digest))
        return None if file is None else self._place / file


class ModelLinks:
    """Makes and deletes the older models of one run, in any topology."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._has_warned = False

    async def note(self, present: OlderModel, state_bytes: int, file: Callable[[], Path | None]) -> None:
        """Link a model if it is due, and delete those that are no longer needed. `file` finds the file that has it."""
        try:
            if self._has_room(state_bytes):
                await self._keep(present, file)
            else:
                await asyncio.to_thread(drop_older_models, self._home)
        except OSError as error:
            if not self._has_warned:
                cure = "if its file system has no hard links, use a folder on another one"
                log.warning("%s cannot keep the models of older rounds (%s); %s", self._home, error.strerror, cure)
            self._has_warned = True

    def _has_room(self, state_bytes: int) -> bool:
        local_bytes = 0
        for path in self._home.glob("local-state-*"):
            with suppress(FileNotFoundError):  # a rank has just deleted it
                local_bytes += path.stat().st_size
        return shutil.disk_usage(self._home).free >= _SPARE_STATES * state_bytes + local_bytes + _SPARE_BYTES

    async def _keep(self, present: OlderModel, file: Callable[[], Path | None]) -> None:
        periodic = (model for model in older_models_in(self._home) if not model.precedes_accident)
        older = [model for model in periodic if model[:2] < present[:2]]
        rounds = [model.rounds for model in older if model.stage == present.stage]
        # A link costs one more sync, since the journal then needs a new file. So most rounds get none.
        is_due = present.rounds < _PERIODS[0] or present.rounds in rounds_to_keep([*rounds, present.rounds])
        target = file() if is_due else None  # No await may come before the link, or the file could be reused.
        if target is not None and not present.path.exists():
            present.path.hardlink_to(target)
        needed = rounds_to_keep(rounds)
        older.sort(key=lambda model: model.stage == present.stage and model.rounds in needed)
        places = len(_periods_after(present.rounds))
        for model in older[:-places]:  # while there are free places, the newest of the others stay too
            await Folder(self._home).delete(model.path.name)
