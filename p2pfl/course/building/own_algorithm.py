"""Finds the harms in the halves of a user's algorithm: attributes that a restart loses, and replies without cover."""

from collections.abc import Collection

from p2pfl.rounds.algorithm import Remembering
from p2pfl.wire.message import handled_by

__all__ = ["bare_replies", "unsaved_state"]


def unsaved_state(halves: Collection[type[Remembering]]) -> tuple[str, str] | None:
    """The cause and the cure, if a half seems to keep attributes that it does not save."""
    for half in halves:
        if half._unsaved:
            cure = f"set remembered = {half._unsaved!r} in that class, or remembered = () if nothing needs saving"
            return f"{half.__name__} would lose its attributes at a restart, a checkpoint or an election", cure
    return None


def bare_replies(halves: Collection[type[Remembering]]) -> str:
    """Words for the replies to the algorithm's own requests, which bypass masks and noise; empty if there are none."""
    if not halves:
        return ""
    from p2pfl.rounds.server.strategy import Averaging, Training  # noqa: PLC0415 - loads torch

    for half in halves:
        if issubclass(half, Training):
            handlers = handled_by(half)  # type: ignore[arg-type]  # a class hashes
            return f"the replies of {half.__name__}.{handlers[0][0]}" if handlers else ""
    for half in halves:  # a hub without data has no client's half, but reports the epsilon of central noise
        if issubclass(half, Averaging) and half.before_training is not Averaging.before_training:
            return f"the replies to {half.__name__}.before_training"
    return ""
