"""FedSage+: each client generates the neighbours that its subgraph has lost, before federated averaging trains on it.

K. Zhang, C. Yang, X. Li, L. Sun, S. M. Yiu: "Subgraph Federated Learning with Missing Neighbor Generation", NeurIPS
2021, https://arxiv.org/abs/2106.13430. A client hides some of its nodes, and learns to predict how many neighbours each
other node has lost, and their features. Each of the `generator_rounds` takes two rounds of the course:

    even: a client trains its generator, and sends it with embeddings of its nodes
    odd:  every other client scores that generator against neighbours of its own nodes, and returns the gradient

The sum of these gradients, divided by the number of clients, is added to the owner's in each step of its next training.
After the last of them, each client adds the generated nodes to its graph. Evaluations use the graph without them.

Deviations: a client sends the embeddings of 64 random nodes, so that all messages have one size. The generator is
trained by Adam, without dropout.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

from p2pfl.bounds import bounded
from p2pfl.compute.job import CallJob
from p2pfl.data.dataset import Shard
from p2pfl.data.stores.linked import LinkedStore
from p2pfl.errors import RemoteProtocolError, require
from p2pfl.learn.model import Model
from p2pfl.learn.models.neighbour_generator import EMBEDDED, WIDTH, GeneratedNodes, ImpairedGraph, NeighbourGenerator
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import UNSET, Requirement, only
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained, Training, mean_of
from p2pfl.wire.tensor import Tensors

__all__ = ["FEDSAGE", "FedSageSettings"]

_BETAS, _EPSILON = (0.9, 0.999), 1e-8  # of Adam


@dataclass(frozen=True, slots=True)
class FedSageSettings(FedAvgSettings):
    """The settings of fedsage, in the table [course] of a course file."""

    name: str = "fedsage"
    rounds: int = 140
    """The maximum number of rounds, including two for each of `generator_rounds`."""
    generator_rounds: int = bounded(20, least=1)
    """How often the clients exchange their generators, before the model is trained."""
    generator_steps: int = bounded(4, least=1)
    """The steps of a generator's training between two exchanges. Each uses the client's whole graph."""
    generator_lr: float = bounded(0.003, above=0)
    """The learning rate of Adam in these steps."""
    hidden: tuple[int, ...] = (256, 2048)
    """The widths of the generator. With these, it has 41 kB for each feature, and each client gets all others' ones."""
    hide: float = bounded(0.5, above=0, most=1)
    """The share of the nodes without a training label that a client hides, to learn what lost neighbours are like."""
    neighbours: int = bounded(5, least=1)
    """The most neighbours that are generated for a node."""

    def __post_init__(self) -> None:
        FedAvgSettings.__post_init__(self)
        require(min(self.hidden, default=1) >= 1, f"course.hidden is {list(self.hidden)}; each must be at least 1")

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        return "the server sees each single update; all clients get this node's generator, which imitates its data"


class Staged(Payload):
    """A model, which one more part of any of some lengths may follow."""

    def __init__(self, model: Model, *lengths: int) -> None:
        super().__init__(model, mending=max(lengths))
        forms = (Payload(model), *(Payload(model, mending=length) for length in lengths))
        self._forms = {form.numel: form for form in forms}
        self.schemas = tuple(form.schema for form in self._forms.values())

    def tensors(self, vector: Tensor) -> Tensors:
        return self._forms[len(vector)].tensors(vector)

    def vector(self, tensors: Tensors, *, finite: bool = True) -> Tensor:
        form = next((each for each in self._forms.values() if each.schema == tensors.schema), None)
        return super().vector(tensors, finite=finite) if form is None else form.vector(tensors, finite=finite)


@dataclass(frozen=True, slots=True)
class _Stages:
    """The lengths of what is sent in each round. An offer is a generator, embeddings, and a last 1; or all zeros."""

    settings: FedSageSettings
    generator: NeighbourGenerator
    model: int  # its length
    clients: int

    @property
    def offer(self) -> int:
        return self.generator.shared + EMBEDDED * WIDTH + 1

    @property
    def averaging(self) -> int:
        """The first round of federated averaging."""
        return 2 * self.settings.generator_rounds

    def down(self, round: int) -> int:
        if not 0 < round <= self.averaging:
            return 0
        return (self.clients - 1) * self.offer if round % 2 else self.generator.shared

    def up(self, round: int) -> int:
        if round >= self.averaging:
            return 0
        return (self.clients - 1) * self.generator.shared if round % 2 else self.offer

    def others(self, seat: int) -> list[int]:
        return [other for other in range(1, self.clients + 1) if other != seat]


class Relaying(Seatwise):
    """The server's half: passes generators and gradients on, and then averages. What has not come counts as zeros."""

    def __init__(self, stages: _Stages) -> None:
        self._stages = stages
        self._held: dict[int, Tensor] = {}  # by seat: its offer, or the gradient for it
        self._round = -1  # in which they came

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        stages, held = self._stages, self._held if self._round == round - 1 else {}
        if not stages.down(round):
            return params
        seats, length = (stages.others(seat), stages.offer) if round % 2 else ([seat], stages.generator.shared)
        return torch.cat([params, *(held[each] if each in held else torch.zeros(length) for each in seats)])

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        stages, self._held, self._round = self._stages, {}, round
        fitting = {seat: each for seat, each in updates.items() if len(each.vector) == stages.model + stages.up(round)}
        if round >= stages.averaging:
            return mean_of(fitting.values()) if fitting else params
        for seat, update in fitting.items():
            part = update.vector[stages.model :]
            if round % 2 == 0:
                self._held[seat] = part
                continue
            for other, gradient in zip(stages.others(seat), part.chunk(stages.clients - 1), strict=True):
                self._held[other] = self._held[other] + gradient if other in self._held else gradient
        return params

    def state(self) -> RoleState:
        return {"round": self._round, **{str(seat): held for seat, held in self._held.items()}}

    def resume(self, state: RoleState) -> None:
        self._round = int(state["round"])
        self._held = {int(name): as_tensor(state[name]) for name in state if name.isdecimal()}


class Mending(Training):
    """The client's half."""

    stateful = True

    def __init__(self, stages: _Stages) -> None:
        self._stages = stages
        self._trained: Tensor | None = None  # (3, weights) the generator's weights, and the two moments of Adam
        self._steps = 0
        self._generated: GeneratedNodes | None = None
        self._mended: Shard | None = None

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        stages, shard = self._stages, learner.training_shard
        if len(received) != stages.model + stages.down(round):
            raise RemoteProtocolError(f"received a request that does not fit round {round + 1} of fedsage")
        params, part = received[: stages.model], received[stages.model :]
        if round < stages.averaging and round % 2:
            gradients = await learner.compute.run(CallJob(partial(self._score, learner, part, round), len(shard)))
            return Trained(torch.cat([params, *gradients]), len(shard), torch.nan)
        if self._generated is None:
            job = CallJob(partial(self._fit, learner, part, round), len(shard) * stages.settings.generator_steps)
            trained, loss, made = await learner.compute.run(job)
            self._steps += stages.settings.generator_steps
            if isinstance(made, Tensor):
                self._trained = trained
                return Trained(torch.cat([params, made]), len(shard), loss)
            self._trained, self._generated = None, made
        if self._mended is None:
            store = _graph_of(shard)
            x, edge_index = self._generated.added_to(store.x, store.edge_index)
            dataset = replace(shard.dataset, store=replace(store, x=x, edge_index=edge_index))
            self._mended = replace(shard, dataset=dataset)
        return await super().train(replace(learner, shard=self._mended), params, round)

    def _fit(self, learner: Learner, foreign: Tensor, round: int) -> tuple[Tensor, float, Tensor | GeneratedNodes]:
        """Train the generator. Returns its state, its last loss, and its offer or, at the end, the generated nodes."""
        settings, generator = self._stages.settings, self._stages.generator
        seed, graph = partial(seed_of, learner.seed, "fedsage", learner.seat), _impaired(learner, settings)
        state = self._trained
        weights = generator.initial(seed("initial")) if state is None else state[0]
        first, second = (torch.zeros_like(weights),) * 2 if state is None else state[1:]
        for step in range(self._steps + 1, self._steps + settings.generator_steps + 1):
            loss = generator.loss(leaf := weights.detach().requires_grad_(), graph, seed("step", step))
            (gradient,) = torch.autograd.grad(loss, leaf)
            gradient[: len(foreign)] += foreign
            first, second = first.lerp(gradient, 1 - _BETAS[0]), second.lerp(gradient.square(), 1 - _BETAS[1])
            root = (second / (1 - _BETAS[1] ** step)).sqrt_().add_(_EPSILON)
            weights = weights.addcdiv(first, root, value=-settings.generator_lr / (1 - _BETAS[0] ** step))
        state, store = torch.stack([weights, first, second]), _graph_of(learner.training_shard)
        if round >= self._stages.averaging:
            return state, loss.item(), generator.generated(weights, store.x, store.edge_index, seed("generate"))
        embeddings = generator.embedded(weights, graph, seed("embed", round))
        return state, loss.item(), torch.cat([weights[: generator.shared], embeddings.flatten(), torch.ones(1)])

    def _score(self, learner: Learner, offers: Tensor, round: int) -> Sequence[Tensor]:
        """The gradient for each other client."""
        stages, store, found = self._stages, _graph_of(learner.training_shard), []
        for other, offer in zip(stages.others(learner.seat), torch.split(offers, stages.offer), strict=True):
            weights, embeddings, there = torch.split(offer, [stages.generator.shared, EMBEDDED * WIDTH, 1])
            seed = seed_of(learner.seed, "fedsage", learner.seat, "score", other, round)
            graph = store.x, store.edge_index
            gradient = torch.zeros_like(weights)
            if there:
                gradient = stages.generator.foreign_gradient(weights, embeddings.view(-1, WIDTH), *graph, seed)
            found.append(gradient / stages.clients if gradient.isfinite().all() else torch.zeros_like(weights))
        return found

    def state(self) -> RoleState:
        if self._generated is not None:
            return {"x": self._generated.x, "anchors": self._generated.anchors}
        return {} if self._trained is None else {"trained": self._trained, "steps": self._steps}

    def resume(self, state: RoleState) -> None:
        if "anchors" in state:
            self._generated = GeneratedNodes(as_tensor(state["x"]), as_tensor(state["anchors"]))
        elif "trained" in state:
            self._trained, self._steps = as_tensor(state["trained"]), int(state["steps"])


def _graph_of(shard: Shard) -> LinkedStore:
    assert isinstance(shard.dataset.store, LinkedStore), "the strategy has checked it"
    return shard.dataset.store


def _impaired(learner: Learner, settings: FedSageSettings) -> ImpairedGraph:
    """The client's graph without a share of the nodes that it does not train on. They are the same in all rounds."""
    shard = learner.training_shard
    store, train = _graph_of(shard), shard.dataset.x[shard.indices]
    draws = torch.Generator().manual_seed(seed_of(learner.seed, "fedsage", learner.seat, "hide"))
    others = torch.randperm(len(store.x), generator=draws)
    others = others[~torch.isin(others, train)]
    hidden = others[: round(settings.hide * len(others))]
    return ImpairedGraph.of(store.x, store.edge_index, train, shard.labels, hidden, settings.neighbours)


def _fedsage(learner: Learner, settings: FedSageSettings, clients: int) -> Strategy:
    known = learner.test if learner.shard is None else learner.shard
    assert known is not None, "a server has at least a description of the data"
    store = known.dataset.store
    of_nodes = isinstance(store, LinkedStore) and store.pairs is None and not store.nodes
    needs = "course.name is 'fedsage', which needs the nodes of a graph with features and classes, and a graph network"
    require(of_nodes and bool(known.dataset.classes), f"{needs}; set data.source to a graph, and model.name to sage")
    assert isinstance(store, LinkedStore)
    values = ", ".join(store.given.values if store.given else ())
    require(not values, f"course.name is 'fedsage', whose generated edges have no {values}; list it in data.drop")
    require(clients > 1, "course.name is 'fedsage', whose clients score each other's generators; raise topology.n to 3")
    late = f"course.rounds is {settings.rounds}, but the generators take the first {2 * settings.generator_rounds}"
    remedy = "raise it, or lower course.generator_rounds"
    require(settings.rounds > 2 * settings.generator_rounds, late, remedy=remedy, settings=("course.rounds",))
    shape = known.dataset.input_shape[0], len(known.dataset.classes)
    generator, model = NeighbourGenerator(*shape, settings.hidden, settings.neighbours), learner.model
    stages = _Stages(settings, generator, model.layout.numel, clients)
    down, up = Staged(model, stages.down(1), stages.down(2)), Staged(model, stages.up(0), stages.up(1))
    return Strategy(down, up, lambda: Relaying(stages), lambda: Mending(stages))


_REQUIRES = (
    Requirement({}, {"privacy": UNSET}, "a client can choose a generator whose gradient shows another's features"),
    Requirement({}, {"partition.edges": only("own")}, "it generates the neighbours that these sums stand for"),
    Requirement({}, {"model.wire": only("float32"), "course.endless": UNSET}, "its stages send different things"),
    Requirement({}, {"attack": UNSET}, "attacks replace a model, and its clients send generators too"),
    Requirement({}, {"course.patience": only(0)}, "the model does not improve while the generators are trained"),
)


_TRAITS = Traits(
    only_fits=False,
    needs_each_update=True,
    sends_extra_state=True,
    requires=_REQUIRES,
    invariants=("I1", "I2", "I9", "I10"),
)
FEDSAGE = server_algorithm(
    "fedsage", FedSageSettings, lambda *given: partial(_fedsage, *given), remembers=True, traits=_TRAITS
)
"""Clients generate the neighbours that their subgraphs have lost. https://arxiv.org/abs/2106.13430"""
