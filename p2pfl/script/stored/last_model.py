"""Stores the last global model of a run with a server or in gossip. Among peers, the held states have it.

The model is one flat vector in `last-model.safetensors`. Each round replaces that file by a rename, so another process
can read it at any time, and an older model is a hard link to it. So is `previous-model.safetensors`, since a site
may yet find that the last mean is spoilt.
"""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.journal.disk import Folder
from p2pfl.journal.held import array_key
from p2pfl.journal.state import dumped, parse
from p2pfl.learn.known_hashes import known_hash
from p2pfl.peer_protocol.member.older_models import ModelLinks, OlderModel, member_disk, older_models_in
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.system.offload import offload

__all__ = ["COURSE_STAGE", "LAST_MODEL", "LastModel", "LastModelFile", "last_model_in"]

LAST_MODEL = "last-model.safetensors"
_PREVIOUS_MODEL = "previous-model.safetensors"
COURSE_STAGE = 1  # Such a run has one loop.


class LastModel(NamedTuple):
    """The content of the file."""

    params: Vector
    rounds: int
    """Those of the script that have led to it."""
    trainings: int
    """The script's rounds in one round of its course."""


def last_model_in(home: Path) -> LastModel | None:
    """None if the run has had no model. Raises JournalError."""
    file = Folder(home).read(LAST_MODEL)
    if file is None:
        return None
    state, about = parse(file)
    return LastModel(state["params"], about["rounds"], about["trainings"])  # type: ignore[arg-type]  # see `keep`


class LastModelFile:
    """Writes the file of one run, and keeps its older models."""

    def __init__(self, home: Path, trainings: int) -> None:
        self.kept: OlderModel | None = None
        """The model that this process has written last."""
        self._previous: OlderModel | None = None
        self._home = home
        self._trainings = trainings
        self._disk = member_disk(home)
        self._links = ModelLinks(home)
        self._turn = asyncio.Lock()  # A link must get the model that it is named after.

    async def keep(self, rounds: int, params: Vector) -> None:
        """Write a global model from its own memory, to which nobody may write meanwhile. Raises JournalError."""
        async with self._turn:
            digest = known_hash(params) or await offload(len(params), vector_hash, params)
            model = OlderModel(COURSE_STAGE, rounds, digest, self._home)
            if model == self.kept:  # The round is repeated.
                return
            if self.kept is None or rounds <= self.kept.rounds:
                await self._drop_replaced(model)
            self._link_previous()
            keys = {"params": array_key(params, model.digest)}  # as in a held file, for `OlderModel.content`
            about = {"arrays": keys, "rounds": rounds, "trainings": self._trainings}
            await self._disk.write(LAST_MODEL, *await dumped({"params": params}, about, {"params": model.digest}))
            self.kept = model
            await self._links.note(model, params.nbytes, lambda: self._home / LAST_MODEL)

    def _link_previous(self) -> None:
        """Call it before a write. The former link goes first, so that the disk never needs room for three models."""
        self._previous = None
        with suppress(OSError):  # `ModelLinks` warns of a file system without hard links.
            (self._home / _PREVIOUS_MODEL).unlink(missing_ok=True)
            if self.kept is not None:
                (self._home / _PREVIOUS_MODEL).hardlink_to(self._home / LAST_MODEL)
                self._previous = self.kept

    def keep_before(self, stage: int, rounds: int) -> None:
        """Keep the model before a spoilt mean. Raises OSError."""
        # While both are the same model, a write may be replacing the last one.
        last = None if self.kept == self._previous else self.kept
        for model, name in (last, LAST_MODEL), (self._previous, _PREVIOUS_MODEL):
            if model is not None and model.stage == stage and model.rounds < rounds:
                model.keep_before_accident(self._home / name)
                return

    async def _drop_replaced(self, present: OlderModel) -> None:
        """A server that has restored a backup makes its rounds again, with other models."""
        for model in older_models_in(self._home):
            if model.rounds >= present.rounds and model != present:
                await self._disk.delete(model.path.name)
