"""Computes the bytes that compression has saved, for the report of a run."""

from __future__ import annotations

from typing import TYPE_CHECKING

from p2pfl.app.course.build import Setup
from p2pfl.compute.inline import Inline

if TYPE_CHECKING:
    from p2pfl.rounds.payload import Payload

__all__ = ["savings"]

_FLOAT_BYTES = 4


def savings(setup: Setup, updates: int) -> dict[str, float]:
    """Compute the compression ratios and, with a server, the bytes saved in so many `updates`.

    For each update, this counts the update itself and the model that its client received. Models sent to clients that
    returned no update are not counted. The further savings of entropy coding are counted at all receivers, since the
    run was started or resumed.
    """
    from p2pfl.rounds.gossip.strategy import Stepping  # noqa: PLC0415 - loads torch

    if setup.config.compress.plain and not any(issubclass(role, Stepping) for role in setup.algorithm.roles):
        return {}
    from p2pfl.rounds.server.server import Server  # noqa: PLC0415 - most courses need only one engine
    from p2pfl.rounds.streaming.streamer import Streamer  # noqa: PLC0415 - the same

    tally = setup.tally
    entropy: dict[str, float] = {}
    if tally.came:
        entropy = {"entropy_ratio": tally.whole / tally.came, "entropy_bytes_saved": tally.whole - tally.came}
    role = setup.roles(0, Inline())[0]
    if isinstance(role, Stepping | Streamer):
        ratio = _FLOAT_BYTES * setup.at(0).model.layout.numel / role.parts.nbytes
        return {"ratio": ratio, **entropy} if ratio > 1 else {}
    assert isinstance(role, Server), "only these kinds of algorithms compress"
    down, up = role.strategy.down, role.strategy.up
    saved = sum(_FLOAT_BYTES * parts.numel - parts.nbytes for parts in (down, up))
    return {"down_ratio": _ratio(down), "up_ratio": _ratio(up), "bytes_saved": updates * saved, **entropy}


def _ratio(parts: Payload) -> float:
    return _FLOAT_BYTES * parts.numel / parts.nbytes
