"""Stores the model that the sites have chosen with `round.keep`, in one file for each loop."""

from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, cast

from p2pfl.journal.disk import Folder
from p2pfl.journal.state import dumped, parse
from p2pfl.peer_protocol.member.older_models import member_disk
from p2pfl.sums.vectors import Vector

__all__ = ["BestModel", "LoopId", "best_model_in", "best_model_path", "store_best_model"]


@dataclass(frozen=True, slots=True)
class LoopId:
    """Tells a loop from the others of its run, and from those of a run that the folder has had before."""

    stage: int
    origin: str


class BestModel(NamedTuple):
    """The global model after so many rounds."""

    rounds: int
    content: Vector
    """The bytes of the loop's tree among peers, or those of the course's vector."""


def best_model_path(home: Path, loop: LoopId) -> Path:
    return home / f"best-model-{loop.stage}.safetensors"


def best_model_in(home: Path, loop: LoopId) -> BestModel | None:
    """None if the loop has kept no round. It blocks. Raises JournalError."""
    file = Folder(home).read(best_model_path(home, loop).name)
    if file is None:
        return None
    state, about = parse(file)
    if about["origin"] != loop.origin:
        return None
    return BestModel(about["rounds"], cast("Vector", state["content"]))


async def store_best_model(home: Path, loop: LoopId, model: BestModel) -> None:
    """Raises JournalError."""
    pieces = await dumped({"content": model.content}, {"rounds": model.rounds, "origin": loop.origin})
    await member_disk(home).write(best_model_path(home, loop).name, *pieces)
