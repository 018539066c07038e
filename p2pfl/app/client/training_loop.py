"""`p2pfl.join`: makes the user's own training loop a client of a course."""

from __future__ import annotations

import asyncio
import logging
import operator
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import NoneType
from typing import TYPE_CHECKING, Any, Self, SupportsIndex, Unpack

from p2pfl.app.client.array_client import Script
from p2pfl.app.client.client_thread import ClientThread, ModelToRate, ModelToTrain
from p2pfl.app.client.course_noise import CourseNoise
from p2pfl.app.client.keyword_options import as_commanded, process_options
from p2pfl.app.client.node_keywords import NodeKeywords
from p2pfl.app.client.own_model import OwnModel
from p2pfl.app.client.own_site import CourseEnd, Metrics, News, OwnSite, SiteSeat
from p2pfl.app.host.service.process_options import SiteOptions
from p2pfl.compute.array_functions import further_parameters
from p2pfl.errors import ConfigError, require
from p2pfl.group.places.simulated import refuse_in_simulation
from p2pfl.host.launched import Launched
from p2pfl.learn.arrays import Floats
from p2pfl.learn.import_path import forget_loaded
from p2pfl.learn.seeded import seeded
from p2pfl.learn.specs import TrainSpec
from p2pfl.link.address import parse_address
from p2pfl.modules.launch import has_other_ranks
from p2pfl.node.own_roles import check_seat_roles
from p2pfl.privacy.record_guard import NoisyTraining, checked_noise

if TYPE_CHECKING:
    from torch import nn

__all__ = ["Evaluate", "Round", "Rounds", "join", "joined_rounds"]

log = logging.getLogger("p2pfl.app")

Evaluate = Callable[..., tuple[int, Metrics]]


def join(
    peers: str | Sequence[str] | None = None,
    model: nn.Module | MutableMapping[str, Any] | None = None,
    *,
    evaluate: Evaluate | None = None,
    noise: NoisyTraining | None = None,
    **options: Unpack[NodeKeywords],
) -> Rounds:
    """Make your own training loop a node of a course.

        with p2pfl.join("hub:7700", model) as rounds:
            for round in rounds:
                loss = train(model)
                round.done(len(examples), {"loss": loss})

    `async with` and `async for` work too. The client runs on a thread of its own, so training may block.
    After the loop, the model has the course's final weights; if you leave early, those with which your round began.
    Under `torchrun`, every rank runs these lines, and all of them are one site.

    `peers`: one or more addresses of nodes of the course, or an invitation, or the path of a file with one.
    `model`: a torch module on any device, or a dict of numpy arrays. Each round begins with the course's weights in it.
    `evaluate`: called with the model between rounds, among peers or if the course lets clients evaluate; it returns the
    number of examples and the metrics by name. If it has a parameter `round`, it gets that model's round, from 1.
    `noise`: a `RecordNoise`, whose steps are charged before an update leaves. The course needs no [privacy] for it.
    `options`: those of `p2pfl client`, such as `network_key="network.key"`. With `course="course.toml"` and `listen`,
    but no other peers, this script starts the course. With peers, it takes part only in the course of that file. If
    they include its own address, all sites can run the same script: they agree on which of them starts the course.
    `roles=lambda seat: [MyRole()]` adds roles of your own, as in `simulate`. They run on the client's thread.

    Raises ConfigError for invalid options. The block raises P2pflError if the client cannot take part or continue.
    """
    if model is None:
        raise ConfigError("model is missing; give your torch module, as in p2pfl.join(peers, model) or model=model")
    forget_loaded()
    return joined_rounds(peers, model, evaluate, noise, options, is_embedded=False)


def joined_rounds(
    peers: str | Sequence[str] | None,
    model: nn.Module | MutableMapping[str, Any],
    evaluate: Evaluate | None,
    noise: NoisyTraining | None,
    options: NodeKeywords,
    *,
    is_embedded: bool,
) -> Rounds:
    """See `join` and `Script.is_embedded`."""
    check_seat_roles(roles := options.get("roles"))
    refuse_in_simulation("p2pfl.join")
    own, launched = OwnModel(model), Launched.here()
    keywords = as_commanded({**options, "peers": peers or ()})
    process, course = process_options(keywords.pop("peers"), keywords), keywords.get("course")
    require(isinstance(course, (str, Path, NoneType)), f"course is {course!r}; give the path of a course file")
    file = Path(course) if isinstance(course, (str, Path)) else None
    if file is not None and all(_is_own(peer, process) for peer in process.peers):
        process = replace(process, peers=())
    has_course = file is not None or (launched is not None and not process.peers)
    has_peers = bool(process.peers) or process.finds_peers
    require(
        has_peers or has_course,
        "peers is empty; give the address of a node of the course, such as 'hub:7700', or start one with course=FILE",
    )
    require(has_peers or bool(process.listen), "course is given without peers or listen; add listen=':7700'")
    nodes = 0 if launched is None else launched.size
    script = Script(first=own.first, hooks=own.hooks, has_course=has_course, file=file, nodes=nodes, roles=roles)
    guard = CourseNoise(checked_noise(noise), own, process, evaluates=evaluate is not None)
    script = replace(script, budget=None if noise is None else noise.budget, is_embedded=is_embedded)
    client = ClientThread(process, own.weights, script, evaluates=evaluate is not None)
    return Rounds(client, own, None if evaluate is None else partial(_evaluated, evaluate, model), guard)


def _is_own(peer: str, options: SiteOptions) -> bool:
    """Whether an address is one at which this node listens, so that all sites can name the same hub."""

    def place(address: str) -> tuple[str, int]:
        found = parse_address(address)
        return "127.0.0.1" if found.host == "localhost" else found.host, found.port

    return place(peer) in map(place, (*options.listen, *options.advertise))


def _evaluated(evaluate: Evaluate, model: object, round: int) -> object:
    return evaluate(model, **dict.fromkeys(further_parameters(evaluate, ("round",)), round))


class Round:
    """One round of a course, in which this client trains."""

    def __init__(self, training: ModelToTrain, seat: SiteSeat, done: Callable[[int, Metrics], None]) -> None:
        """`done`: called with the number of examples and the metrics."""
        self.number = training.round + 1
        """Counts from 1."""
        self.rounds: int = seat.rounds
        """The number of rounds of the course; 10**12 if it is endless."""
        self.seed = training.seed
        """The seed of this round and client. The default generators of Python, numpy and torch have been seeded with
        it, except in a TrainingNode. Other sites cannot compute it, unless the policy has `seeds = "course"`.
        It is the same on all ranks."""
        self.settings = training.spec
        """The training settings of this round and client, such as `lr` and `epochs`. `lr` follows the course's schedule
        and warm-up. You need not follow them."""
        self.is_done = False
        """Whether `done` has been called."""
        self._done = done

    def done(self, num_examples: int, metrics: Metrics | None = None) -> None:
        """Send the model's weights as this round's update.

        `num_examples`: the number of examples that you trained on, by which the update is weighted. `metrics`: numbers
        by name. The server's `train_loss` contains `loss`, or else `train_loss`. All metrics are in the run folder.
        At a site of several ranks, all call this, and the numbers of the first stand for the site.

        Raises ConfigError for impossible values, and if the model has NaN or infinite numbers. Nothing is sent then.
        """
        require(not self.is_done, f"round {self.number} is done already; call round.done() once in each round")
        try:
            count = operator.index(num_examples)
        except TypeError:
            count = -1
        if count < 0:
            raise ConfigError(f"num_examples is {num_examples!r}; it must be the number of examples in your training")
        self._done(count, _numbers(metrics or {}))
        self.is_done = True

    def __repr__(self) -> str:
        return f"<Round {self.number} of {self.rounds}>"


@dataclass(frozen=True, slots=True)
class _CourseWeights:
    """Weights that the course has loaded into the model. `when` follows "the weights" in a sentence."""

    arrays: Mapping[str, Floats]
    when: str


class Rounds:
    """The rounds in which a client trains: `with ... as rounds: for round in rounds: ...`, also with `async`.

    If the block ends with an error, or before the last round, the run stays unfinished. The same program then resumes
    it. The model goes back to the weights with which its round began, also after `round.done`: the round's result may
    never come, or reach only some of the sites that leave.
    """

    def __init__(
        self, client: ClientThread, model: OwnModel, evaluate: Callable[[int], object] | None, noise: CourseNoise
    ):
        self._noise = noise
        self._client = client
        self._model = model
        self._site = OwnSite(client, model)
        self._evaluate = evaluate
        self._entry: SiteSeat | None = None
        self._round: Round | None = None
        self._newest: _CourseWeights | None = None
        self._ended: CourseEnd | None = None
        self._is_open = False

    @property
    def settings(self) -> TrainSpec:
        """The training settings of the course for this client."""
        return self._known.settings

    @property
    def seat(self) -> int:
        """The seat of this client."""
        return self._known.number

    @property
    def folder(self) -> Path:
        """The run folder. It has metrics and logs and, after the last round, the final model. The first rank has it."""
        return Path(self._known.folder) if self._ended is None else self._ended.folder

    @property
    def is_over(self) -> bool:
        """Whether the course is over. The model then has the final weights."""
        return self._ended is not None

    def load_result(self) -> None:
        """Load the final weights of the course into the model, as at the end of the last round."""
        require(self.is_over, "the course is not over yet; use rounds.is_over to check")
        self._model.load(self._site.final_weights())

    def load_newest(self) -> None:
        """Load the newest weights that the course has given this site, in place of what has been trained since."""
        if self.is_over:
            self.load_result()
        elif self._newest is not None:
            self._model.load(self._newest.arrays)

    @property
    def _known(self) -> SiteSeat:
        if self._entry is None:
            raise ConfigError(
                "this client has no seat in a running course; use `with p2pfl.join(...) as rounds`, and check "
                "rounds.is_over"
            )
        return self._entry

    def __enter__(self) -> Self:
        if has_other_ranks():
            from p2pfl.app.client.ranked_site import ranked_site  # noqa: PLC0415 - needs torch

            self._site = ranked_site(self._client, self._model)
        self._start()
        try:
            while self._entry is None and self._ended is None:
                self._take(self._site.next())
        except BaseException:
            self._site.hang_up()
            self._site.close()
            raise
        self._is_open = True
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._hang_up_if_early(kind)
        try:
            self._site.close(self._round_to_share(kind))
        finally:
            self._leave(kind)

    def __iter__(self) -> Iterator[Round]:
        return _Loop(self) if self._is_open or self._ended else self._opened()

    def _opened(self) -> Iterator[Round]:
        """The rounds of `for round in p2pfl.join(...)`. To leave the loop closes the generator, and so the client."""
        with self:
            yield from self

    def __next__(self) -> Round:
        self._check_done()
        while self._ended is None:
            if (round := self._take(self._site.next())) is not None:
                return round
        raise StopIteration

    async def __aenter__(self) -> Self:
        if has_other_ranks():
            from p2pfl.app.client.ranked_site import ranked_site_async  # noqa: PLC0415 - needs torch

            self._site = await ranked_site_async(self._client, self._model)
        self._start()
        try:
            while self._entry is None and self._ended is None:
                self._take(await self._site.anext())
        except BaseException:
            self._site.hang_up()
            await self._closed()
            raise
        self._is_open = True
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._hang_up_if_early(kind)
        try:
            await self._closed(self._round_to_share(kind))
        finally:
            self._leave(kind)

    def __aiter__(self) -> AsyncIterator[Round]:
        return _Loop(self)

    async def __anext__(self) -> Round:
        self._check_done()
        while self._ended is None:
            if (round := self._take(await self._site.anext())) is not None:
                return round
        raise StopAsyncIteration

    def _start(self) -> None:
        try:
            self._noise.before_start(is_one_process=type(self._site) is OwnSite, speaks=self._site.speaks)
            self._site.start()
        except BaseException:
            self._site.hang_up()
            raise

    def _hang_up_if_early(self, kind: type[BaseException] | None) -> None:
        """Other ranks may be stuck in a collective of the program, so only the course's own end waits for them."""
        if _is_failure(kind) or not self.is_over:
            self._site.hang_up()

    async def _closed(self, last_round: int | None = None) -> None:
        try:
            await asyncio.to_thread(self._site.close, last_round)
        finally:
            self._site.leave()  # a cancellation ends the wait for others

    def _round_to_share(self, kind: type[BaseException] | None) -> int | None:
        """The round, from 0, that must reach the other scripts before this one leaves; None if it may go at once."""
        is_interrupted = kind is not None and issubclass(kind, (KeyboardInterrupt, asyncio.CancelledError))
        if is_interrupted or self._round is None or self.is_over:
            return None
        if self._known.is_server or self._known.is_elected:
            return self._round.number - 1
        return None

    def _end_loop(self) -> None:
        """A loop has ended within the block. A round that is not done stays open, since `done` may still follow."""
        if self._is_open and not self.is_over and self._round is not None and self._round.is_done:
            self.load_newest()

    def _check_done(self) -> None:
        require(self._is_open, "the rounds are not open; use `with p2pfl.join(...) as rounds`")
        if self._round is not None and not self._round.is_done:
            raise ConfigError(
                f"round {self._round.number} has ended without an update; call round.done(num_examples) after your "
                "training, and on every rank if there are several"
            )

    def _leave(self, kind: type[BaseException] | None) -> None:
        self._noise.leave()
        self._is_open = False
        self._model.unhook()
        if self._model.module is not None:
            self._model.module.watch.close()
        has_failed = _is_failure(kind)
        if self._ended is not None:
            if not has_failed:
                self._end_run()  # last, or a program that is killed before would begin a new run
        elif not has_failed:
            leaves = "this client leaves before the end of the course; start the program again to continue"
            self._warn(f"{leaves}. The model {self._go_back()}")
        elif self._newest is not None:
            self._warn(f"the loop has ended before the course. The model {self._go_back()}")
        self._newest = None

    def _end_run(self) -> None:
        try:
            self._site.end_run()
        finally:
            self._site.hang_up()

    def _warn(self, sentence: str) -> None:
        """Warn once for the site, however many ranks it has."""
        if self._site.speaks:
            log.warning("%s", sentence)

    def _go_back(self) -> str:
        """Load the newest weights of the course. Returns the words for what the model then holds."""
        if self._newest is None:
            return "is unchanged, since no round has begun here"
        try:
            self.load_newest()
        except (ConfigError, ValueError) as error:  # the script has resized a tensor or an array
            return f"may still hold this site's own training, because {error}"
        if self._known.has_one_model:
            return f"now holds the global weights {self._newest.when}, without your training since"
        return f"now holds this site's weights {self._newest.when}; in this course, other sites may have different ones"

    def _take(self, news: News) -> Round | None:
        """Handle news of the course. Returns the round if it begins one."""
        match news:
            case SiteSeat():
                self._entry = news
                self._noise.take_seat(news.run, news.number, Path(news.folder))
                if self._evaluate is None and news.clients_evaluate:
                    self._warn(
                        "the course lets clients evaluate, but this client does not; to take part, use "
                        "p2pfl.join(..., evaluate=function)"
                    )
            case ModelToTrain():
                return self._begin(news)
            case ModelToRate():
                self._site.rate(self._measured(news) if self._known.is_elected else self._rated(news))
            case CourseEnd():
                self._ended = news
                self._newest = None
                self.load_result()
        return None

    def _rated(self, request: ModelToRate) -> tuple[int, Metrics]:
        require(self._evaluate is not None, "evaluate is given only on the first rank; give it on every rank")
        assert self._evaluate is not None, "see above"
        self._model.load(request.weights)
        self._newest = _CourseWeights(request.weights, f"of round {request.round + 1}")
        with nullcontext() if self._client.is_embedded else seeded(request.seed):
            found = self._evaluate(request.round + 1)
        if not self._site.speaks:  # the result may have been gathered on the first rank only
            return 0, {}
        return _rating(found)

    def _measured(self, request: ModelToRate) -> tuple[int, Metrics] | Exception:
        """Evaluate among peers, where that must neither end the training nor change it."""
        try:
            with self._model.keeping_mode():
                return self._rated(request)
        except Exception as error:  # noqa: BLE001 - the user's own function may raise anything; the node reports it
            return error

    def _begin(self, training: ModelToTrain) -> Round:
        def done(num_examples: int, metrics: Metrics) -> None:
            module = self._model.module
            if module is not None and (warning := module.watch.warning(is_sent=num_examples > 0)):
                self._warn(warning)
            if not self._noise.may_send(training.round, num_examples, metrics):
                self._site.sit_out()
                return
            begun = self._site.send(training, num_examples, metrics)
            if self._newest is not None and self._newest.arrays is training.weights:  # they now hold the update
                self._newest = replace(self._newest, arrays=begun)

        self._model.load(training.weights)
        if not self._follows_personal_training(training):
            self._newest = _CourseWeights(training.weights, f"with which round {training.round + 1} began")
        self._model.begin_training(training.correction)
        self._noise.begin_round()
        if not self._client.is_embedded:
            self._site.reseed(training.seed)
        self._round = Round(training, self._known, done)
        return self._round

    def _follows_personal_training(self, training: ModelToTrain) -> bool:
        """Whether this is Ditto's second training in a round. The first has the model that the site ends with."""
        is_repeated = self._round is not None and self._round.number == training.round + 1
        return is_repeated and self._known.is_ditto


class _Loop:
    """One `for` or `async for` within the block. Python tells an iterator of a `break` only by dropping it."""

    def __init__(self, rounds: Rounds) -> None:
        self._rounds = rounds

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Round:
        return next(self._rounds)

    def __aiter__(self) -> Self:
        return self

    def __anext__(self) -> Awaitable[Round]:
        return anext(self._rounds)

    def __del__(self) -> None:
        self._rounds._end_loop()


def _is_failure(kind: type[BaseException] | None) -> bool:
    return kind not in (None, GeneratorExit)  # the latter: it has left `for round in p2pfl.join(...)`


def _numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Metrics as plain numbers. Raises ConfigError."""
    found = {}
    for name, value in metrics.items():
        try:
            found[str(name)] = float(value.item() if hasattr(value, "item") else value)
        except (TypeError, ValueError, RuntimeError):  # torch raises the last one for a tensor with several elements
            raise ConfigError(f"the metric {name!r} is {value!r}; it must be a number") from None
    return found


def _rating(found: object) -> tuple[int, Metrics]:
    """The result of the user's evaluation. Raises ConfigError."""
    match found:
        case (SupportsIndex() as count, Mapping() as metrics) if operator.index(count) >= 0:
            return operator.index(count), _numbers(metrics)
    raise ConfigError(f"evaluate returned {found!r}; it must return the number of examples and a dict of metrics")
