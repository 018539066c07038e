"""ATC, assign then contrast: clients with different tasks on texts learn from those that are most like them.

C. Dong, Y. Xie, B. Ding, Y. Shen, Y. Li: "Collaborating Heterogeneous Natural Language Processing Tasks via Federated
Learning", 2022, https://arxiv.org/abs/2212.05789. Each seat has its own copy of the shared part, to which the server
adds a mean of updates. In the first stage, all clients learn to restore hidden words, and the mean is over the seat's
cluster. In the second, they train their own tasks, and the mean is over the nearest seats. Clients then also pull their
summaries of common texts towards those of near seats, and away from those of far ones.

Deviations: the common texts are those of `data.public`, and are not synthesised. The private part stays at its client
in the first stage too. The objective of a round follows from the seed. The far seats are at most as many as the near.

The server's own model has the mean of all copies. Clients that have not trained yet get this one.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from itertools import combinations
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.algorithms.personal.fedper import last_layers
from p2pfl.bounds import bounded
from p2pfl.compute.job import CallJob
from p2pfl.data.dataset import Batch
from p2pfl.errors import ComputeError, require
from p2pfl.learn.import_path import failure_of
from p2pfl.learn.model import Model
from p2pfl.learn.subset import Pieces
from p2pfl.learn.tasks.task import Task, WrappedTask
from p2pfl.learn.tasks.texts import RestoringTask, tokens_of
from p2pfl.modules.names import bare
from p2pfl.rounds.algorithm import RoleState, Traits, as_tensor
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.gossip.partial import private_of
from p2pfl.rounds.learner import Learner, seed_of
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.requirement import SET, UNSET, Requirement
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, Strategy, Trained, Training, mean_of
from p2pfl.rounds.server.wrappers.partial import Partial, PartialSettings, SeatwiseSharing

__all__ = ["ATC", "AtcSettings", "linked"]

_COMMON = 32  # public texts that are summarised, at most


@dataclass(frozen=True, slots=True)
class AtcSettings(PartialSettings):
    """The settings of atc, in the table [course] of a course file."""

    name: str = "atc"
    assign_rounds: int = bounded(0, least=0)
    """The first so many rounds train without labels, by restoring hidden words. The paper has 200 of 300."""
    clusters: int = bounded(5, least=1)
    """The number of clusters in these rounds."""
    nearest: int = bounded(8, least=1)
    """In the later rounds, a seat gets the mean update of so many seats, itself included."""
    contrast: float = bounded(0.0, least=0)
    """The weight of the loss on summaries of up to 32 texts of data.public, in the later rounds; 1 is usual."""

    def __post_init__(self) -> None:
        PartialSettings.__post_init__(self)
        alone = "course.contrast is set, but course.nearest is 1, so no seat is near another; raise it"
        require(not self.contrast or self.nearest > 1, alone)

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        summaries = "\nthe server and other clients get each client's summaries of public texts" * bool(self.contrast)
        return (
            "the server sees each single update of the shared part, and can infer training data\n"
            f"the server learns which tasks resemble each other; a client gets the mean of a few updates{summaries}"
        )


def linked(cosines: Tensor, count: int) -> list[list[int]]:
    """At most `count` clusters of the rows of a matrix of similarities, by average linkage.

    >>> linked(torch.tensor([[1, 0, 0.9], [0, 1, 0.2], [0.9, 0.2, 1]]), 2)
    [[1], [0, 2]]
    """
    clusters, values = [[row] for row in range(len(cosines))], cosines.tolist()

    def closeness(pair: tuple[list[int], list[int]]) -> float:
        return float(sum(values[a][b] for a in pair[0] for b in pair[1]) / (len(pair[0]) * len(pair[1])))

    while len(clusters) > count:
        pair = max(combinations(clusters, 2), key=closeness)
        clusters = [*(each for each in clusters if each not in pair), sorted(pair[0] + pair[1])]
    return clusters


class Assigning(Seatwise):
    """The server's half, for the shared part. A seat without an update keeps its copy."""

    def __init__(self, settings: AtcSettings, summary: int) -> None:
        """`summary`: the numbers in the summaries of one client; 0 without course.contrast."""
        self._settings, self._summary = settings, summary
        self._copies: dict[int, Tensor] = {}
        self._last: dict[str, Tensor] = {}  # of the last round of the second stage: seats, cosines and summaries

    def serve_to(self, params: Tensor, seat: int) -> Tensor:
        return self._copies.get(seat, params)

    def broadcast_to(self, params: Tensor, seat: int, round: int) -> Tensor:
        """The seat's copy, and the summaries of the near and of the farthest seats. Zeros fill the rest."""
        room = self._settings.nearest - 1
        summaries, seats = torch.zeros(2, room, self._summary), self._last["seats"].tolist() if self._last else []
        if seat in seats:
            others = _others(self._last["cosines"], seats.index(seat))
            for places, chosen in zip(summaries, (others[:room], others[room:][-room:]), strict=True):
                places[: len(chosen)] = self._last["summaries"][chosen]
        return torch.cat((self.serve_to(params, seat), summaries.flatten()))

    def absorb_each(self, params: Tensor, updates: Mapping[int, SingleUpdate], round: int) -> Tensor:
        size, settings = len(params), self._settings
        starts = [self.serve_to(params, seat) for seat in updates]
        changes = [
            SingleUpdate(new[:size] - old, weight) for (new, weight), old in zip(updates.values(), starts, strict=True)
        ]
        directions = functional.normalize(torch.stack([each.vector for each in changes]))
        cosines, rows = directions @ directions.T, range(len(updates))
        if round < settings.assign_rounds:
            groups = {row: cluster for cluster in linked(cosines, settings.clusters) for row in cluster}
        else:
            groups = {row: sorted([row, *_others(cosines, row)[: settings.nearest - 1]]) for row in rows}
            if self._summary:
                summaries = torch.stack([vector[size:] for vector, _ in updates.values()])
                self._last = {"seats": torch.tensor([*updates]), "cosines": cosines, "summaries": summaries}
        for row, seat in enumerate(updates):
            self._copies[seat] = starts[row] + mean_of(changes[other] for other in groups[row])
        return mean_of(SingleUpdate(self._copies[seat], 1.0) for seat in sorted(self._copies))

    def state(self) -> RoleState:
        return {**{f"copy.{seat}": copy for seat, copy in self._copies.items()}, **self._last}

    def resume(self, state: RoleState) -> None:
        tensors = {name: as_tensor(value) for name, value in state.items()}
        self._copies = {int(name[5:]): value for name, value in tensors.items() if name.startswith("copy.")}
        self._last = {name: value for name, value in tensors.items() if not name.startswith("copy.")}


def _others(cosines: Tensor, row: int) -> list[int]:
    """All other rows, the most similar first."""
    return [other for other in cosines[row].argsort(descending=True, stable=True).tolist() if other != row]


class SummaryContrast(WrappedTask):
    """Adds a loss in which the model's summary of each common text has to pick those of the near seats."""

    def __init__(self, inner: Task, texts: Tensor, near: Tensor, far: Tensor, weight: float) -> None:
        """`near` and `far`: (seats, texts, width)."""
        super().__init__(inner)
        self._texts, self._others, self._near, self._weight = texts, torch.cat((near, far)), len(near), weight

    def outputs(self, module: Any, batch: Batch) -> Any:
        layers: Any = bare(module)
        return self.inner.outputs(module, batch), layers.summary(self._texts.to(batch.targets.device))

    def loss(self, outputs: Any, batch: Batch) -> Tensor:
        own, summaries = outputs
        cosines = functional.cosine_similarity(summaries, self._others.to(summaries), dim=2)
        contrast = (cosines.logsumexp(0) - cosines[: self._near].logsumexp(0)).mean()
        return self.inner.loss(own, batch) + self._weight * contrast


def _summaries(params: Tensor, model: Model, texts: Tensor) -> Tensor:
    """A model's summaries of some texts, without gradients."""
    module: Any = bare(model.module)
    try:
        with model.using(params, training=False, seed=0), torch.no_grad():
            found: Tensor = module.summary(texts).reshape(len(texts) * module.width)
            return found
    except Exception as error:  # the user's own model may raise anything
        raise ComputeError(f"the model's method summary failed: {failure_of(error)}") from error


class StagedTraining(Partial):
    """The client's half. `texts`: the common ones; None without course.contrast."""

    def __init__(self, shared: Pieces, private: Pieces, settings: AtcSettings, texts: Tensor | None) -> None:
        super().__init__(shared, private, Training())
        self._settings, self._texts = settings, texts

    async def train(self, learner: Learner, received: Tensor, round: int) -> Trained:
        params, summaries = received.tensor_split((self._shared.numel,))
        found = await learner.fit(self._whole(learner, params), round, task=self._task(learner, summaries, round))
        summary: list[Tensor] = []
        if self._texts is not None:
            job = CallJob(partial(_summaries, found.params, learner.model, self._texts), len(self._texts) // 3)
            summary.append(await learner.compute.run(job))
        shared = self._keep(learner, found.params, params)
        return Trained(torch.cat((shared, *summary)), found.num_examples, found.loss)

    def _task(self, learner: Learner, summaries: Tensor, round: int) -> Task | None:
        """The task of a round; None: the model's own."""
        settings, task = self._settings, learner.model.task
        module: Any = bare(learner.model.module)
        if round < settings.assign_rounds:
            return RestoringTask(task, module.vocabulary, whole=bool(seed_of(learner.seed, "objective", round) % 2))
        if self._texts is None:
            return None
        near, far = (
            each[each.flatten(1).ne(0).any(1)] for each in summaries.view(2, -1, len(self._texts), module.width)
        )
        return SummaryContrast(task, self._texts, near, far, settings.contrast) if len(near) and len(far) else None


def _kept(model: Model, settings: AtcSettings) -> frozenset[str]:
    """The tensors in `course.private`, or else those of the last layer and of a part named decoder."""
    decoder = {entry.name for entry in model.layout.entries if entry.name.startswith("decoder.")}
    return private_of(model, settings.name, settings.private, last_layers(model, 1) | decoder)


def _check(learner: Learner, settings: AtcSettings) -> None:
    """Raise ConfigError if the model lacks what a stage needs, or if the examples are no texts."""
    for option, needs in (("assign_rounds", ("vocabulary", "fill", "restore")), ("contrast", ("width", "summary"))):
        if getattr(settings, option):
            lacks = ", ".join(name for name in needs if not hasattr(bare(learner.model.module), name))
            require(not lacks, f"course.{option} is set, but the model has no {lacks}; take model encoder-decoder")
    if settings.assign_rounds and learner.shard:
        tokens_of(learner.shard.batch(learner.shard.indices[:1]))


def _atc(learner: Learner, settings: AtcSettings) -> Strategy:
    _check(learner, settings)
    model, private, public = learner.model, _kept(learner.model, settings), learner.public
    shared = {entry.name for entry in model.layout.entries} - private
    stay, go = Pieces(model.layout, private), Pieces(model.layout, shared)
    down = up = served = Payload(model, params=go.numel).of_tensors(shared)
    texts, summary = None, 0
    if settings.contrast:
        assert public is not None, "the algorithm requires them"
        module: Any = bare(model.module)
        texts = tokens_of(public.batch(public.indices[:_COMMON]))
        summary = len(texts) * module.width
        down = Payload(model, params=go.numel, summaries=2 * (settings.nearest - 1) * summary)
        up = Payload(model, params=go.numel, summaries=summary).of_tensors(shared)
    return Strategy(
        down,
        up,
        lambda: SeatwiseSharing(go, Assigning(settings, summary)),
        lambda: StagedTraining(go, stay, settings, texts),
        served,
    )


_NEEDS = (
    Requirement({"course.contrast": SET}, {"data.public": SET}, "clients summarise texts that all hosts have"),
    Requirement({}, {"privacy": UNSET}, "noise would hide which updates are alike"),
)
_TRAITS = Traits(only_fits=False, needs_each_update=True, whole=False, mixes_tasks=True, kept=_kept, requires=_NEEDS)
ATC = server_algorithm("atc", AtcSettings, _atc, remembers=True, compresses=False, traits=_TRAITS)
"""Each client follows the updates of the most similar clients, which may have other tasks. https://arxiv.org/abs/2212.05789"""
