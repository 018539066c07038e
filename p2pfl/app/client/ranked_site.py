"""A site of several ranks, each of which runs the same lines with `p2pfl.join`.

The first rank has the node, and passes on what the course says. The others get only their own part of each tensor. All
exchanges follow the order of the program's own calls, so the client's thread makes none.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import torch
from torch import Tensor

from p2pfl.app.client.client_thread import ClientThread, Item, ModelToRate, ModelToTrain
from p2pfl.app.client.own_model import OwnModel
from p2pfl.app.client.own_site import CourseEnd, Metrics, News, OwnSite, Rating, SiteSeat
from p2pfl.app.client.rank_seeds import RankSeeds
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.compute.array_functions import Correction
from p2pfl.compute.daemons import Daemons
from p2pfl.errors import CallCancelled, ComputeError, ConfigError, RankLost
from p2pfl.learn.arrays import Floats
from p2pfl.learn.seeded import SecretSeed
from p2pfl.learn.specs import TrainSpec
from p2pfl.modules.copies import RankCopies
from p2pfl.modules.meeting import meet_ranks
from p2pfl.modules.names import named_tensors
from p2pfl.modules.ranks import Ranks
from p2pfl.modules.shards import is_sharded, local_part

__all__ = ["ranked_site", "ranked_site_async"]

log = logging.getLogger("p2pfl.app")

ResultT = TypeVar("ResultT")

_NEXT = "the next round of p2pfl.join"
_DONE = "round.done"
_EVALUATE = "the end of evaluate"
_END = "the end of p2pfl.join"
_OF_ONE_PROCESS = ("peers", "listen", "advertise", "name", "seat", "identity", "runs", "run")


def ranked_site(client: ClientThread, model: OwnModel, is_cancelled: Callable[[], bool] = bool) -> OwnSite:
    """Wait for the job's other ranks. Returns this rank's end of their site. Raises as `meet_ranks` does."""
    ranks = meet_ranks(_described(client.options), needs_all=model.is_sharded, is_cancelled=is_cancelled)
    if ranks is None:
        return OwnSite(client, model)
    if ranks.speaks:
        return _SpeakingRank(client, model, ranks)
    return _FollowingRank(client, model, ranks)


async def ranked_site_async(client: ClientThread, model: OwnModel) -> OwnSite:
    """As `ranked_site`."""
    cancelled = threading.Event()
    try:
        return await asyncio.wrap_future(_in_background(partial(ranked_site, client, model, cancelled.is_set)))
    finally:
        cancelled.set()


def _described(options: SiteOptions) -> str:
    return repr([str(getattr(options, name)) for name in _OF_ONE_PROCESS])


def _in_background(work: Callable[[], ResultT]) -> Future[ResultT]:
    """A wait for other ranks cannot be interrupted, and must not keep the process from ending."""
    thread = Daemons(1)
    future = thread.submit(work)
    thread.shutdown(wait=False)
    return future


@dataclass(frozen=True, slots=True, kw_only=True)
class _Heading:
    """News without its tensors. At most one of `seat`, `round` and `folder` is given."""

    seat: SiteSeat | None = None
    round: int | None = None
    folder: str | None = None
    shapes: dict[str, tuple[int, ...]] | None = None
    seed: int = 0
    is_secret: bool = False
    spec: TrainSpec | None = None
    """Given for a training, and not for an evaluation."""
    correction: tuple[float, float | None, float] | None = None
    drifts: tuple[str, ...] = ()


class _Rank(OwnSite, ABC):
    """The parts that the speaker and the other ranks have in common."""

    def __init__(self, client: ClientThread, model: OwnModel, ranks: Ranks) -> None:
        super().__init__(client, model)
        self._ranks = ranks
        self._seeds = RankSeeds(ranks)
        self._waiting: Future[Any] | None = None
        self._copies = RankCopies(ranks, partial(log.warning, "%s"))
        self._has_got_weights = False
        self._has_hung_up = threading.Event()

    @property
    def speaks(self) -> bool:
        return self._ranks.speaks

    def start(self) -> None:
        self._copies.refuse_plain_shards(_NEXT, self._model.given)
        if self.speaks:
            self._client.start(sends_errands=True)

    def next(self) -> News:
        return self._passed_on(self._wait())

    async def anext(self) -> News:
        self._waiting = _in_background(self._wait)
        return self._passed_on(await asyncio.wrap_future(self._waiting))

    @abstractmethod
    def _wait(self) -> Item | None:
        """Wait until the speaker has an item, which only it gets. It does not touch the model."""

    @abstractmethod
    def _passed_on(self, item: Item | None) -> News:
        """Share the speaker's item with all ranks, each of which gets its own part of the tensors."""

    def _outcome(self, work: Future[None] | None) -> None:
        try:
            self._ranks.outcome(_NEXT, work, self._has_hung_up.is_set)
        except CallCancelled:
            raise RankLost("another rank of this site has left the course; start all ranks again") from None

    def reseed(self, seed: int) -> None:
        self._seeds.reseed(seed)

    def hang_up(self) -> None:
        self._has_hung_up.set()
        if self._waiting is None:
            self._ranks.close()
        else:  # gloo would wait for an exchange that has begun
            self._waiting.add_done_callback(lambda _: self._ranks.close())

    def _counts(self, num_examples: int) -> list[int]:
        """The numbers of examples of all ranks. Raises ConfigError on all, if one has trained in a wrong way."""
        refusal = None
        try:
            self._model.check_training(num_examples)
        except ConfigError as error:
            refusal = str(error)
        told = self._ranks.exchange(_DONE, [num_examples, refusal])
        for _, refusal in told:
            if refusal is not None:
                raise ConfigError(refusal)
        self._copies.check_training(_DONE, self._model.given)
        return [count for count, _ in told]

    def _failures(self, rating: Rating | Exception) -> list[str]:
        """The errors of an evaluation on any rank."""
        own = repr(rating) if isinstance(rating, Exception) else None
        return [each for each in self._ranks.exchange(_EVALUATE, own) if each is not None]

    def _parts(self, shapes: Mapping[str, tuple[int, ...]], arrays: Mapping[str, Floats]) -> dict[str, Floats]:
        """This rank's part of each of the speaker's arrays."""
        if not self._has_got_weights:  # no sooner, since a script may wrap its model in DDP after it has joined
            self._has_got_weights = True
            self._copies.check_start(_NEXT, self._model.given)
        own = {} if self._model.module is None else self._model.module.tensors()
        forms = {name: torch.empty(shape, dtype=torch.float32, device="meta") for name, shape in shapes.items()}
        forms |= {name: own[name] for name in shapes if is_sharded(own.get(name))}
        wholes = {name: torch.from_numpy(array) for name, array in arrays.items()}
        return {name: part.numpy() for name, part in self._ranks.scattered(_NEXT, forms, wholes, torch.float32)}

    def _own_tensors(self) -> dict[str, Tensor]:
        if self._model.module is None:
            return {}
        return {each.name: each.tensor for each in named_tensors(self._model.module.module)}


class _SpeakingRank(_Rank):
    """The rank that has the site's node."""

    _has_warned_of_counts = False

    def _wait(self) -> Item:
        item, arrived = self._client.next(), Future[None]()
        item.add_done_callback(lambda _: arrived.set_result(None))
        self._outcome(arrived)
        return item.result()

    def _passed_on(self, item: Item | None) -> News:
        assert item is not None, "the speaker gets each item"
        arrays: Mapping[str, Floats] = {}
        with self._serving(_NEXT):
            news = self._news_of(item)
            if isinstance(news, CourseEnd):
                arrays = self.final_weights()
            elif isinstance(news, (ModelToTrain, ModelToRate)):
                arrays = news.weights
        heading = _heading_of(news, arrays)
        self._ranks.exchange(_NEXT, msgspec.msgpack.encode(heading).hex())  # JSON has no infinity
        if heading.shapes is not None:
            self._parts(heading.shapes, arrays)
        if isinstance(news, ModelToTrain) and news.correction is not None:
            self._parts(_shapes_of(news.correction.drift), news.correction.drift)
        return news

    @contextmanager
    def _serving(self, call: str) -> Iterator[None]:
        """A block in which the other ranks send the parts of each tensor that is read. They get its error too."""
        names: dict[int, str] = {}

        def whole(_: str, tensor: Tensor) -> Tensor:
            if not is_sharded(tensor):
                return local_part(tensor)
            if not names:
                names.update({id(own): name for name, own in self._own_tensors().items()})
            name = names[id(tensor)]
            self._ranks.outcome(call, _finished(name))
            try:
                return dict(self._ranks.gathered(call, {name: tensor}))[name]
            except BaseException:
                self._ranks.close()  # the others are in the middle of it
                raise

        try:
            with self._model.gathering(whole):
                yield
        except Exception as error:
            if self._ranks.is_open:
                self._ranks.outcome(call, _failed(error))
            raise
        self._ranks.outcome(call, _finished(None))

    def _reading(self) -> AbstractContextManager[None]:
        return self._serving(_DONE)

    def _check_training(self, num_examples: int) -> None:
        counts = self._counts(num_examples)
        if len(set(counts)) > 1 and not self._has_warned_of_counts:
            self._has_warned_of_counts = True
            log.warning(
                "the ranks give round.done different numbers of examples (%s), and the first stands for the site; "
                "give the number of the whole site on every rank",
                ", ".join(map(str, counts)),
            )

    def rate(self, rating: Rating | Exception) -> None:
        failures = self._failures(rating)
        if failures and not isinstance(rating, Exception):
            rating = ComputeError(f"another rank has raised {failures[0]}")
        super().rate(rating)

    def end_run(self) -> None:
        self._ranks.exchange(_END)  # the run stays unfinished if a rank fails after the loop
        with self._serving(_END):
            super().end_run()


class _FollowingRank(_Rank):
    """A rank without a node."""

    _shapes: Mapping[str, tuple[int, ...]] | None = None
    _final: Mapping[str, Floats] | None = None

    def close(self, last_round: int | None = None) -> None:
        return None

    def leave(self) -> None:
        return None

    def _wait(self) -> None:
        self._outcome(None)

    def _passed_on(self, item: Item | None) -> News:
        self._serve(_NEXT)
        heading = msgspec.msgpack.decode(bytes.fromhex(self._ranks.exchange(_NEXT)[0]), type=_Heading)
        if heading.shapes is None:
            return heading.seat
        if heading.shapes != self._shapes:
            self._model.weights.check(heading.shapes, None)
            self._shapes = heading.shapes
        weights = self._parts(heading.shapes, {})
        if heading.folder is not None:
            self._final = weights
            return CourseEnd(Path(heading.folder))
        assert heading.round is not None, "all other weights belong to a round"
        seed = SecretSeed(heading.seed) if heading.is_secret else heading.seed
        if heading.spec is None:
            return ModelToRate(heading.round, seed, weights)
        correction = None
        if heading.correction is not None:
            drift = self._parts({name: heading.shapes[name] for name in heading.drifts}, {})
            correction = Correction(drift, *heading.correction)
        return ModelToTrain(heading.round, seed, heading.spec, correction, weights)

    def _serve(self, call: str) -> None:
        """Send the parts that the speaker asks for, until it has all. Raises its error."""
        tensors: dict[str, Tensor] = {}
        while (name := self._ranks.outcome(call, None)) is not None:
            tensors = tensors or self._own_tensors()
            if name not in tensors:
                raise ConfigError(f"the model of the first rank has {name!r}, which this one lacks; build both alike")
            dict(self._ranks.gathered(call, {name: tensors[name]}))

    def send(self, training: ModelToTrain, num_examples: int, metrics: Metrics) -> Mapping[str, Floats]:
        self._counts(num_examples)
        self._model.end_training()
        self._serve(_DONE)
        return training.weights

    def rate(self, rating: Rating | Exception) -> None:
        self._failures(rating)

    def final_weights(self) -> Mapping[str, Floats]:
        assert self._final is not None, "only then is there a result"
        return self._final

    def end_run(self) -> None:
        self._ranks.exchange(_END)
        self._serve(_END)


def _heading_of(news: News, arrays: Mapping[str, Floats]) -> _Heading:
    if news is None or isinstance(news, SiteSeat):
        return _Heading(seat=news)
    heading = _Heading(shapes=_shapes_of(arrays))
    if isinstance(news, CourseEnd):
        return replace(heading, folder=str(news.folder))
    heading = replace(heading, round=news.round, seed=int(news.seed), is_secret=isinstance(news.seed, SecretSeed))
    if isinstance(news, ModelToRate):
        return heading
    heading = replace(heading, spec=news.spec)
    if news.correction is None:
        return heading
    drift, proximal, lr, momentum = news.correction
    return replace(heading, correction=(proximal, lr, momentum), drifts=tuple(drift))


def _shapes_of(arrays: Mapping[str, Floats]) -> dict[str, tuple[int, ...]]:
    return {name: array.shape for name, array in arrays.items()}


def _finished(result: str | None) -> Future[str | None]:
    future = Future[str | None]()
    future.set_result(result)
    return future


def _failed(error: Exception) -> Future[None]:
    future = Future[None]()
    future.set_exception(error)
    return future
