"""Clients that train over numpy arrays: what they are given, what they may give, and that nobody can tell."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from random import Random, random
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.algorithms.server.fedopt import FEDOPT, FedOptSettings
from p2pfl.algorithms.server.fedswa import FEDSWA, FedSwaSettings
from p2pfl.compute.array_functions import ArrayFunctions, ArrayJob
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ComputeError, ConfigError, RemoteError
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Rating, Train
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.numpy_client import ArrayTrainer, Bfloat16ArrayTrainer
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.topology.families import build
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.node.kit import QUIET, make
from tests.rounds.kit import Played

Floats = npt.NDArray[np.float32]
Weights = dict[str, Floats]

TINY = ArrayLayout.of({"w": (2, 2), "b": (2,)})


def mlp_by_hand(x: Floats, y: npt.NDArray[np.int64]) -> Callable[..., Any]:
    """Full-batch gradient descent on one hidden layer of ReLUs and a softmax, with the derivatives written out."""

    def fit(weights: Weights, spec: TrainSpec) -> tuple[Weights, int, float]:
        w1, b1, w2, b2 = weights.values()
        losses = []
        for _ in range(spec.epochs):
            hidden = np.maximum(x @ w1.T + b1, 0)
            logits = hidden @ w2.T + b2
            shares = np.exp(logits - logits.max(1, keepdims=True))
            shares /= shares.sum(1, keepdims=True)
            losses.append(-np.log(shares[np.arange(len(y)), y]).mean())
            error = (shares - np.eye(10, dtype=np.float32)[y]) / len(y)
            back = (error @ w2) * (hidden > 0)
            for weight, gradient in ((w1, back.T @ x), (b1, back.sum(0)), (w2, error.T @ hidden), (b2, error.sum(0))):
                weight -= spec.lr * gradient
        return weights, len(y), float(np.mean(losses))

    return fit


@pytest.mark.slow
@pytest.mark.parametrize(
    ("course", "settings"),
    [
        (FEDAVG, FedAvgSettings(rounds=4, evaluate="both")),
        (FEDOPT, FedOptSettings(rounds=4, evaluate="none")),
        (FEDSWA, FedSwaSettings(rounds=4, evaluate="none")),
    ],
    ids=lambda each: each.name if isinstance(each, Algorithm) else "",
)
def test_one_numpy_client_among_three_with_torch_changes_nothing(course: Algorithm, settings: FedAvgSettings) -> None:
    """An MLP with its derivatives written by hand, in the place of a client with torch."""
    world: dict[str, Any] = {
        "model_spec": ModelSpec("mlp", hidden=(16,)),
        "train": TrainSpec(lr=0.3, batch_size=1000, epochs=3),
        "split": PartitionSpec("dirichlet", alpha=1.0, min_examples=4),
    }
    usual = Played(course, settings, build("star", n=5), **world).play()

    def recast(seat: int, roles: tuple[object, ...]) -> tuple[object, ...]:
        if seat != 4:
            return roles
        x, y = usual.data.batch(usual.shards[4].indices)
        fit = mlp_by_hand(x.flatten(1).numpy(), y.numpy())
        return (ArrayTrainer(fit, ArrayLayout(usual.model.layout.schema), usual.train),)

    mixed = Played(course, settings, build("star", n=5), recast=recast, **world).play()
    torch.testing.assert_close(mixed.params[0], usual.params[0], atol=1e-6, rtol=0)
    moved = (usual.params[0] - usual.model.initial).abs().max()
    assert moved > 0.01
    (client,) = mixed.world.seats[4].roles
    assert isinstance(client, ArrayTrainer)
    assert client.params is not None
    assert np.array_equal(client.params, mixed.params[0].numpy()), "it ends with the course's model"


def test_a_numpy_client_takes_part_in_bfloat16() -> None:
    def recast(seat: int, roles: tuple[object, ...]) -> tuple[object, ...]:
        layout, journal = ArrayLayout(played.model.layout.schema), Journal(SimulatedDisk(Random(0)), "run")
        return (Bfloat16ArrayTrainer(lambda params: (params * 2, 1, 0.0), layout, journal=journal),) if seat else roles

    played = Played(FEDAVG, FedAvgSettings(rounds=2), build("star", n=2), model_spec=ModelSpec(wire="bfloat16"))
    played.recast = recast
    played.play()
    assert torch.equal(played.params[0], 4 * played.learner(0).parts.rounded(played.model.initial))


class Site:
    """A hub in seat 0, and a client in seat 3."""

    def __init__(self, fit: Callable[..., Any], **more: Any) -> None:
        self.network = MemoryNetwork()
        self.trainer = ArrayTrainer(fit, TINY, TrainSpec(lr=0.5), seed=7, **more)
        self.hub = make(self.network, "hub", listen="hub", seat=0, settings=QUIET)
        self.node = make(self.network, "client", self.trainer, peers=["hub"], seat=3, settings=QUIET)

    async def __aenter__(self) -> Site:
        await self.hub.__aenter__()
        await self.node.__aenter__()
        self.running = asyncio.create_task(self.node.run())
        await self.hub.meet([3])
        return self

    async def __aexit__(self, *_: object) -> None:
        self.running.cancel()
        await asyncio.wait([self.running])
        await self.node.__aexit__(None, None, None)
        await self.hub.__aexit__(None, None, None)

    async def ask(self, ask: Any) -> Any:
        (peer,) = self.hub.peers
        return await peer.ask(ask)


def tensors(vector: object) -> Tensors:
    array = np.asarray(vector, np.float32)
    return Tensors((TensorSpec(MODEL, "f32", array.shape),), (array.data,))


MODEL_SENT = tensors(np.arange(6))


async def test_a_function_is_given_what_it_takes() -> None:
    given: dict[str, Any] = {}

    def fit(weights: Weights, params: Floats, spec: TrainSpec, seed: int, round: int, seat: int) -> Any:
        given.update(shapes={name: array.shape for name, array in weights.items()}, spec=spec, seed=seed, seat=seat)
        weights["w"] += 1
        return params, 5, 0.25

    async with Site(fit) as site:
        update = await site.ask(Train(2, MODEL_SENT))
    assert given["shapes"] == TINY.shapes
    assert given["spec"] == TrainSpec(lr=0.5)
    assert (given["seed"], given["seat"]) == (seed_of(7, "fit", 2, 3), 3)
    assert (update.round, update.num_examples, update.loss) == (2, 5, 0.25)
    assert np.frombuffer(update.params[MODEL], "<f4").tolist() == [1, 2, 3, 4, 4, 5]
    assert np.frombuffer(MODEL_SENT[MODEL], "<f4").tolist() == [0, 1, 2, 3, 4, 5], "what was sent is not written to"


async def test_arrays_of_other_types_are_taken_by_value() -> None:
    mine: Mapping[str, Any] = {"b": [0.5, 0.25], "w": np.arange(4.0).reshape(2, 2).T}
    async with Site(lambda: (mine, np.int64(3), np.float32("nan"))) as site:
        update = await site.ask(Train(0, MODEL_SENT))
    assert np.frombuffer(update.params[MODEL], "<f4").tolist() == [0, 2, 1, 3, 0.5, 0.25]
    assert (update.num_examples, update.loss) == (3, None)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        (None, "returned a NoneType; return (weights, num_examples, loss)"),
        (({"w": np.zeros((2, 2))}, 1, 0.0), "returns w; it must return w, b"),
        (({"w": np.zeros(4), "b": np.zeros(2)}, 1, 0.0), "returns 'w' of shape (4,); it must be (2, 2)"),
        ((np.zeros(5), 1, 0.0), "returns 'params' of shape (5,); it must be (6,)"),
    ],
)
async def test_what_it_may_not_give(given: object, said: str) -> None:
    async with Site(lambda: given) as site:
        with pytest.raises(RemoteError) as caught:
            await site.ask(Train(0, MODEL_SENT))
    assert f"ConfigError: the training function {said}" in str(caught.value)


async def test_training_that_fails_is_tried_again_when_it_is_asked_for_again() -> None:
    tries: list[int] = []

    def fit(params: Floats) -> Any:
        tries.append(1)
        if len(tries) == 1:
            raise MemoryError
        return params, 1, 0.0

    async with Site(fit) as site:
        with pytest.raises(RemoteError, match=f"{ComputeError.__name__}: local training failed: MemoryError"):
            await site.ask(Train(0, MODEL_SENT))
        assert site.trainer.failure == "local training failed: MemoryError()"
        assert (await site.ask(Train(0, MODEL_SENT))).num_examples == 1
        assert site.trainer.failure is None


async def test_an_update_whose_answer_was_lost_is_not_made_twice() -> None:
    tries, gate = list[int](), threading.Event()
    loop, begun = asyncio.get_running_loop(), asyncio.Event()

    def fit(params: Floats, round: int) -> Any:
        tries.append(round)
        loop.call_soon_threadsafe(begun.set)
        gate.wait(20)
        return params, len(tries), 0.0

    async with Site(fit) as site:
        first = asyncio.create_task(site.ask(Train(0, MODEL_SENT)))
        await begun.wait()
        site.network.cut("hub", "client")
        await asyncio.wait([first])
        gate.set()  # virtual time, and with it the next link, waits for the thread
        await site.hub.meet([3])
        assert (await site.ask(Train(0, MODEL_SENT))).num_examples == 1
        assert (await site.ask(Train(1, MODEL_SENT))).num_examples == 2
        assert (await site.ask(Train(1, tensors(np.ones(6))))).num_examples == 3, "of another model"
    assert tries == [0, 1, 1]


async def test_who_is_killed_gives_the_same_update_again_and_ends_with_the_result_alone() -> None:
    disk, tries = SimulatedDisk(Random(0)), list[int]()

    def fit(params: Floats, round: int) -> Any:
        tries.append(round)
        return params + len(tries), 3, 0.5

    async with Site(fit, journal=Journal(disk, "run")) as site:
        before = await site.ask(Train(0, MODEL_SENT))
    async with Site(fit, journal=Journal(disk, "run")) as site:
        assert await site.ask(Train(0, MODEL_SENT)) == before
        assert tries == [0]
        await site.ask(Train(1, MODEL_SENT))
        assert tries == [0, 1]
        await site.ask(Finish(2, MODEL_SENT))
    again = ArrayTrainer(fit, TINY, journal=Journal(disk, "run"))
    async with make(MemoryNetwork(), "client", again, seat=3, settings=QUIET) as alone:
        await alone.run()
    assert again.weights is not None
    assert again.weights["b"].tolist() == [4, 5]


async def test_models_that_were_not_agreed_and_other_seats_are_refused() -> None:
    async with Site(lambda params: (params, 1, 0.0)) as site:
        with pytest.raises(RemoteError, match="NaN or infinite"):
            await site.ask(Train(0, tensors([np.inf] * 6)))
        with pytest.raises((RemoteError, ConnectionError)):
            await site.ask(Train(0, tensors(np.zeros(7))))
    async with Site(lambda params: (params, 1, 0.0), server=1) as site:
        with pytest.raises(RemoteError, match="seat"):
            await site.ask(Train(0, MODEL_SENT))


async def test_it_scores_where_it_is_given_how() -> None:
    async with Site(lambda: None) as site:
        assert (await site.ask(Evaluate(0, MODEL_SENT, False))).rating == Rating({}, 0)
    async with Site(lambda: None, score=lambda weights: (float(weights["b"].sum()), None, 4)) as site:
        found = await site.ask(Evaluate(0, MODEL_SENT, False))
        assert found.rating == Rating({"loss": 9.0}, 4)


async def test_a_score_may_have_any_metrics() -> None:
    async with Site(lambda: None, score=lambda weights: (4, {"f1": 0.5, "loss": np.nan})) as site:
        assert (await site.ask(Evaluate(0, MODEL_SENT, False))).rating == Rating({"f1": 0.5}, 4)
    async with Site(lambda: None, score=lambda weights: 0.5) as site:
        with pytest.raises(RemoteError, match=r"returned a float; return \(loss, accuracy, num_examples\) or"):
            await site.ask(Evaluate(0, MODEL_SENT, False))


async def test_coroutine_functions_run_on_the_event_loop() -> None:
    """If the server no longer needs an update, the function is cancelled."""
    loop, waiting, ended = asyncio.get_running_loop(), asyncio.Event(), list[int]()

    async def fit(weights: Weights, round: int) -> Any:
        assert asyncio.get_running_loop() is loop
        try:
            if round == 0:
                await waiting.wait()
        finally:
            ended.append(round)
        weights["b"] += 1
        return weights, 5, None

    async def score(weights: Weights) -> Any:
        return float(weights["b"].sum()), None, 4

    async with Site(fit, score=score) as site:
        late = asyncio.create_task(site.ask(Train(0, MODEL_SENT)))
        await asyncio.sleep(1)
        late.cancel()
        update = await site.ask(Train(1, MODEL_SENT))
        assert (await site.ask(Evaluate(0, MODEL_SENT, False))).rating == Rating({"loss": 9.0}, 4)
    assert ended == [0, 1]
    assert np.frombuffer(update.params[MODEL], "<f4").tolist() == [0, 1, 2, 3, 5, 6]
    assert update.loss is None


async def test_it_ends_with_the_courses_model() -> None:
    async with Site(lambda: None) as site:
        assert site.trainer.weights is None
        await site.ask(Finish(1, MODEL_SENT))
        await site.running
        assert site.trainer.weights is not None
        assert site.trainer.weights["b"].tolist() == [4, 5]


def test_a_function_that_wants_more_is_refused() -> None:
    with pytest.raises(ConfigError, match="the training function needs the parameter 'shard'"):
        ArrayTrainer(lambda shard: None, TINY)


async def test_what_the_function_draws_is_seeded() -> None:
    def fit(params):
        params[:2] = np.random.normal(), random()
        return params, 1, 0.0

    functions = ArrayFunctions(fit, None, TINY)
    found = [
        (await functions.train(ArrayJob(np.zeros(6, "<f4"), TrainSpec(), seed, 0, 1))).params.tobytes()
        for seed in (1, 1, 2, 3)
    ]
    assert found[0] == found[1]
    assert len(set(found)) == 3
