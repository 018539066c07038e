"""Reads the terms with which a script's loop has begun. Only the script's model can tell what they stand for."""

import hashlib
from collections.abc import Collection, Iterable, Sequence

__all__ = ["is_former_digest", "statistics_as_begun"]

_OF_NNX = ("mean.value", "var.value")


def is_former_digest(digest: str, lines: Iterable[str]) -> bool:
    """Up to format 11, the digest of the frozen tensors had a line for each, also for PEFT's unused originals."""
    return digest == hashlib.blake2b("".join(lines).encode(), digest_size=16).hexdigest()


def statistics_as_begun(own: Iterable[int], names: Sequence[str], begun: Collection[str]) -> tuple[int, ...]:
    """Up to format 11, the statistics of NNX's BatchNorm counted as trained. They stay so in a loop that has begun.

    `own`: the numbers of a model's statistics among the `names` of its leaves. `begun`: the names of the loop's.
    """
    return tuple(at for at in own if names[at] in begun or not names[at].endswith(_OF_NNX))
