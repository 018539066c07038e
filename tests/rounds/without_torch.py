"""Federated averaging in which the clients from seat 2 on are ones without torch, for a Trial."""

import asyncio
from dataclasses import replace
from typing import Any

import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.messages import Update
from p2pfl.rounds.server.numpy_client import ArrayTrainer

__all__ = ["MIXED"]

_TRAINING_SECONDS = 0.5


class _Client(ArrayTrainer):
    """It takes as long as the others, and tells a history its result as they do."""

    async def _train(self, received: Floats, round: int, seat: int | None) -> Update:
        await asyncio.sleep(_TRAINING_SECONDS)
        return await super()._train(received, round, seat)

    def _end(self, served: Floats) -> None:
        super()._end(served)
        self.params = torch.from_numpy(served.copy())  # type: ignore[assignment]  # what a checker looks at


def _play(place: SeatContext) -> tuple[object, ...]:
    if place.seat < 2:
        return FEDAVG.play(place)
    layout, n = ArrayLayout(place.learner.model.layout.schema), place.topology.n

    def fit(params: Floats, round: int, seat: int) -> Any:
        """Leaves a trace, as p2pfl/sim/faults/tracer.py has it."""
        params[round * n + seat] += 1
        assert place.learner.shard is not None
        return params, len(place.learner.shard), 1 / (1 + round)

    return (_Client(fit, layout, journal=place.journal),)


MIXED = replace(FEDAVG, play=_play)
