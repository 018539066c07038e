"""Exchanges weights with a course from within a trainer that has a loop of its own."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.training_loop import Evaluate, Round, Rounds, join
from p2pfl.errors import ConfigError, require

if TYPE_CHECKING:
    from torch import nn

__all__ = ["Exchange"]

log = logging.getLogger("p2pfl.app")


class Exchange:
    """The client of one training: `begin`, then `exchange` after each part of the training, then `end`."""

    def __init__(
        self,
        peers: str | Sequence[str] | None,
        *,
        every_steps: int | None,
        model: nn.Module | None,
        evaluate: Evaluate | None,
        options: NodeKeywords,
    ) -> None:
        """`every_steps`: exchange after so many steps of the optimizer; None: after each epoch. `model`: the part of
        the trainer's model that the course trains; None: all of it. For the others, see `join`.

        Raises ConfigError.
        """
        require(
            every_steps is None or every_steps > 0,
            f"every_steps is {every_steps}; it must be at least 1, or None to exchange after each epoch",
        )
        self.every_steps = every_steps
        self._model = model
        self._join: Callable[[Any], Rounds] = lambda model: join(peers, model, evaluate=evaluate, **options)
        self._rounds: Rounds | None = None
        self._round: Round | None = None

    def begin(self, model: nn.Module, processes: int, most: int | None, remedy: str) -> bool:
        """Join, and load the weights of the first round. Returns whether the training can begin.

        `processes`: how many train together. `most`: the number of exchanges after which the trainer ends, if it is
        known; `remedy`: says how to raise it.
        """
        if processes > 1:
            raise ConfigError(f"{processes} processes train this model together; a client of a course must be one")
        self.end()
        self._rounds = self._join(model if self._model is None else self._model)
        self._rounds.__enter__()
        going_on = self._next()
        if self._round is not None and most is not None:
            left = self._round.rounds - self._round.number + 1
            if most < left:
                log.warning(
                    "the course has up to %d more rounds, but this training ends after %d of them; %s. It ends with "
                    "the course in any case",
                    left, most, remedy,
                )  # fmt: skip
        return going_on

    def exchange(self, num_examples: int, metrics: Mapping[str, float]) -> bool:
        """Send the weights, and load those of the next round, or the final ones. Returns whether to go on."""
        if self._round is None:  # the course is over, but the trainer has taken further steps
            self.load_result()
            return False
        self._round.done(num_examples, metrics)
        return self._next()

    def load_result(self) -> None:
        """If the course is over, give the model the final weights, whatever has been trained since."""
        if self._rounds is not None and self._rounds.is_over:
            self._rounds.load_result()

    def load_newest(self) -> None:
        """Give the model the final weights or, if the course is not over, those of the last exchange."""
        if self._rounds is not None:
            self._rounds.load_newest()

    def end(self, error: BaseException | None = None) -> None:
        """Leave the course. The model gets the final weights or, if it is not over, those of the last exchange."""
        if error is None:
            self.load_result()
        rounds, self._rounds, self._round = self._rounds, None, None
        if rounds is not None:
            rounds.__exit__(None if error is None else type(error), error, None)

    def _next(self) -> bool:
        assert self._rounds is not None
        self._round = next(self._rounds, None)
        return self._round is not None
