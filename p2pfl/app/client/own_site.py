"""The site of a script with `p2pfl.join`: takes the client's requests on the user's thread, and answers them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from p2pfl.app.client.array_client import JoinedCourse
from p2pfl.app.client.client_thread import (
    ClientThread,
    Errand,
    EvaluationRequest,
    Item,
    ModelToRate,
    ModelToTrain,
    TrainingRequest,
)
from p2pfl.app.client.keyword_options import as_keywords
from p2pfl.app.client.own_model import OwnModel
from p2pfl.app.client.weight_checks import WeightChecks
from p2pfl.app.runs.run_folder import RunFolder
from p2pfl.errors import ConfigError, P2pflError, PrivacySpent
from p2pfl.learn.arrays import Floats
from p2pfl.learn.seeded import reseed
from p2pfl.learn.specs import TrainSpec

__all__ = ["CourseEnd", "Metrics", "News", "OwnSite", "Rating", "SiteSeat"]

log = logging.getLogger("p2pfl.app")

Metrics = Mapping[str, float]
Rating = tuple[int, Metrics]


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteSeat:
    """The facts that a loop needs about its course and its seat."""

    number: int
    settings: TrainSpec
    folder: str
    run: str
    rounds: int
    is_elected: bool
    is_server: bool
    is_ditto: bool
    clients_evaluate: bool
    has_one_model: bool
    """Whether all sites get the same weights in a round."""

    @classmethod
    def of(cls, entry: JoinedCourse) -> SiteSeat:
        shape, course = entry.shape, entry.shape.settings
        is_tuned = course.personal != "none" or course.finetune_epochs > 0
        has_one_server = shape.flow == "server" and shape.entry.receivers != "edge"
        return cls(
            number=entry.seat,
            settings=entry.settings,
            folder=str(entry.folder),
            run=entry.run,
            rounds=course.rounds,
            is_elected=course.is_elected,
            is_server=shape.flow == "server" and entry.seat == 0,
            is_ditto="ditto" in (shape.algorithm, course.personal),
            clients_evaluate=course.evaluate in ("clients", "both"),
            has_one_model=has_one_server and not is_tuned and not shape.has_personal_models,
        )


@dataclass(frozen=True, slots=True)
class CourseEnd:
    """The course is over, and this run folder has its result."""

    folder: Path


News = SiteSeat | ModelToTrain | ModelToRate | CourseEnd | None
"""None: nothing that concerns the loop."""


class OwnSite:
    """A site of one process."""

    def __init__(self, client: ClientThread, model: OwnModel) -> None:
        self._client = client
        self._model = model
        self._checks = WeightChecks(model)
        self._asked: TrainingRequest | EvaluationRequest | None = None
        self._ended: RunFolder | None = None
        self._is_masked = True  # until the course is known
        self._has_warned_of_zero = False

    @property
    def speaks(self) -> bool:
        """Whether this process has the site's node."""
        return True

    def start(self) -> None:
        """Start the node. Reading a sharded module changes it, so only the user's thread may do that."""
        self._client.start(sends_errands=self._model.is_sharded)

    def next(self) -> News:
        """Wait for the course. Raises the error that has ended the client."""
        return self._news_of(self._client.next().result())

    async def anext(self) -> News:
        """As `next`."""
        return self._news_of(await asyncio.wrap_future(self._client.next()))

    def _news_of(self, item: Item) -> News:
        match item:
            case Errand():
                item.run()
                return None
            case JoinedCourse():
                self._is_masked = item.shape.settings.privacy != "plain"
                return SiteSeat.of(item)
            case TrainingRequest():
                self._checks.check_given(item.weights, item.round)
                self._asked = item
                return item
            case EvaluationRequest():
                self._asked = item
                return item
            case RunFolder():
                self._asked = None
                self._ended = item
                return CourseEnd(item.path)
        raise as_keywords(item) if isinstance(item, P2pflError) else item

    def reseed(self, seed: int) -> None:
        """Seed the default generators for a round."""
        reseed(seed)

    def send(self, training: ModelToTrain, num_examples: int, metrics: Metrics) -> Mapping[str, Floats]:
        """Send the model's weights as the update. Returns those with which the training began.

        Raises ConfigError, and sends nothing then.
        """
        self._check_training(num_examples)
        steps = self._model.end_training()
        begun = {name: array.copy() for name, array in training.weights.items()}  # only now, to spare the training
        try:
            with self._reading():
                has_trained = self._model.weights.save(training.weights, is_masked=self._is_masked)
                _check_finite(training)
        except BaseException:
            for name, array in training.weights.items():  # the program may mend the model, and try again
                array[...] = begun[name]
            raise
        self._checks.note_update(training.weights)
        if num_examples > 0 and not has_trained:
            self._warn_of_zero(training)
        self._answer((num_examples, dict(metrics), steps))
        return begun

    def sit_out(self) -> None:
        """Answer a training with no update, because the privacy budget is spent."""
        self._model.unhook()
        self._answer(PrivacySpent("the privacy budget is spent"))

    def _check_training(self, num_examples: int) -> None:
        self._model.check_training(num_examples)

    def _reading(self) -> AbstractContextManager[None]:
        """A block in which whole tensors of the model are read."""
        return nullcontext()

    def _warn_of_zero(self, training: ModelToTrain) -> None:
        if not self._has_warned_of_zero:
            log.warning(
                "the update of round %d is exactly zero, so this site adds nothing to the model. Perhaps the optimizer "
                "holds other tensors than the model that has joined (build it after you copy or shard the model), or "
                "the learning rate is 0 or too small for 16-bit weights",
                training.round + 1,
            )
        self._has_warned_of_zero = True

    def rate(self, rating: Rating | Exception) -> None:
        """Answer an evaluation with its result, or with the error that does not end the training."""
        self._answer(rating)

    def _answer(self, result: object) -> None:
        assert self._asked is not None, "only a request is answered"
        self._client.answer(self._asked, result)

    def final_weights(self) -> Mapping[str, Floats]:
        """The result of the course, under names that the model then follows. Raises ConfigError."""
        assert self._ended is not None, "only then is there a result"
        final = load_file(self._ended.path / "model.safetensors")
        self._model.weights.check({name: array.shape for name, array in final.items()}, None)
        self._checks.check_variances(final)
        return final

    def end_run(self) -> None:
        """Mark the run as finished, so that the same program begins a new one."""
        assert self._ended is not None, "only a course that is over is ended"
        self._ended.end()

    def close(self, last_round: int | None = None) -> None:
        """Stop the node, and wait for it; see `ClientThread.close`."""
        self._client.close(last_round)

    def leave(self) -> None:
        """Ask the node to stop. Returns at once."""
        self._client.leave()

    def hang_up(self) -> None:
        """Tell the site's other processes not to count on this one. Returns at once."""


def _check_finite(training: ModelToTrain) -> None:
    if broken := [name for name, array in training.weights.items() if not np.isfinite(array).all()]:
        raise ConfigError(
            f"the model has NaN or infinite numbers after the training of round {training.round + 1}, first in "
            f"{broken[0]!r}, so it cannot be averaged; lower the learning rate, or clip gradients"
        )
