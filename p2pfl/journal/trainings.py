"""Names the files of trainings that are under way: training-ROUND-SEED.safetensors.

`learn/training/progress.py` writes them. The journal deletes them once the result of the round is saved.
"""

import re
from collections.abc import Iterable

__all__ = ["finished_trainings", "training_name"]

_TRAINING = re.compile(r"training-(\d{6,})-[0-9a-f]+\.safetensors")


def training_name(round: int, seed: int) -> str:
    """The name of a training's file. Each training of a round has a seed of its own.

    >>> training_name(3, 255)
    'training-000003-00000000000000ff.safetensors'
    """
    return f"training-{round:06d}-{seed:016x}.safetensors"


def finished_trainings(names: Iterable[str], rounds: int) -> list[str]:
    """Those of these files that belong to the first `rounds` rounds.

    >>> finished_trainings(["training-000003-ff.safetensors", "training-000004-ff.safetensors", "kept-a"], 4)
    ['training-000003-ff.safetensors']
    """
    return [name for name in names if (found := _TRAINING.fullmatch(name)) and int(found[1]) < rounds]
