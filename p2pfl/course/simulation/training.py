"""The part of a simulation that only a course with a model has: computes, checks, and the final model."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from p2pfl.compute.accelerated import Accelerated
from p2pfl.compute.attempts import Attempts
from p2pfl.compute.cohort import CohortCompute
from p2pfl.compute.job import Compute
from p2pfl.compute.meter import FlopMeter
from p2pfl.course.build import Setup
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.runs.divergence import LossHistory
from p2pfl.course.simulation.checkpoint import RunTotals
from p2pfl.course.verdict.soundness import Soundness
from p2pfl.errors import require
from p2pfl.modules.internals import internal
from p2pfl.node.events import Event, RoundEnded, UpdateMissing
from p2pfl.rounds.client_events import ModelOverflowed
from p2pfl.rounds.server.client import Trainer
from p2pfl.rounds.server.server import Server
from p2pfl.sim.faults.invariants import checked
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.report import NOBODY, Round
from p2pfl.sim.world import Observer, Seat
from p2pfl.sums.protocols.ranges import DIVERGED

if TYPE_CHECKING:
    from p2pfl.sim.balance import Balance

__all__ = ["FinalModels", "SimulatedTraining"]


class FinalModels(NamedTuple):
    """The fields of the same names in `Outcome`."""

    params: Tensor
    own: dict[int, Tensor]
    divergence: str = ""
    are_models_apart: bool = False


class SimulatedTraining:
    """Watches the training of all seats. `told` gets the warnings of the `balance`."""

    def __init__(self, setup: Setup, compute: Compute | None, told: Observer, before: RunTotals) -> None:
        compute = compute or CohortCompute()
        self._setup, self._compute = setup, compute
        self.balance, self.attempts = _balance(setup, told, before), Attempts()
        self.meter = FlopMeter(before.flops, self._compute)
        self.soundness = Soundness(setup)
        self._losses = LossHistory()
        self.only_asked = setup.algorithm.roles == (Server, Trainer)
        # Other servers and attackers may read any update, and workers send theirs through host memory anyway.
        self._adds_on_device = self.only_asked and setup.adversary is None and isinstance(compute, Accelerated)
        self._writes = internal(setup.model.initial, "_version")  # torch counts them

    def begin_world(self) -> Compute:
        """The compute of a new world, which has an event loop of its own."""
        self.meter = FlopMeter(self.meter.flops, self._compute)
        return self._compute if self.balance is None else self.balance.on(self._compute)

    def on(self, seat: int, device: Compute) -> Compute:
        """Wrap the device of a seat, to record and count its trainings."""
        return self.soundness.on(seat, self.attempts.on(seat, self.meter.on(device)))

    def let_updates_stay(self, roles: Sequence[object]) -> None:
        """Let a client of a fixed server leave its updates on the accelerator. A subclass masks them in host memory."""
        if self._adds_on_device and type(client := roles[0]) is Trainer:
            client.outbox.let_updates_stay()

    def notice(self, seconds: float, event: Event) -> None:
        """Show an event to the checks. Few missing updates are evidence, since `soundness` sees all trainings."""
        if self.balance is not None:
            self.balance.see(seconds, event)
        is_too_large = isinstance(event, UpdateMissing) and DIVERGED in event.reason  # for a masked sum
        if is_too_large or isinstance(event, ModelOverflowed | RoundEnded):
            self._losses.notice(event)

    @property
    def has_diverged(self) -> bool:
        """Whether the last trainings, or the last mean of their results, were not finite."""
        shape = self._setup.config.shape
        evidence = self._losses.overflow or self._losses.rejection(shape) or self.soundness.watch.spoiled()
        return bool(evidence) and not shape.attack

    def held_by_voters(self, seats: Mapping[int, Seat]) -> dict[int, Tensor]:
        """The committed model of an elected leader, as that of no seat, and the results of the honest seats."""
        from p2pfl.rounds.election.training_peer import TrainingPeer  # noqa: PLC0415 - loads what few courses need

        found = {
            number: role for number, seat in seats.items() for role in seat.roles if isinstance(role, TrainingPeer)
        }
        ahead = max(found, key=lambda number: (seats[number].through, found[number].rounds))
        ended = (number for number in found if seats[number].through and number not in self._setup.config.attack.seats)
        return {NOBODY: found[ahead].common} | {number: found[number].params for number in ended}

    def model(self, by_seat: Mapping[int, Tensor]) -> Tensor:
        """Combine the models of the nodes into the model of the result. Raises ConfigError if it would be wrong."""
        shared = "course.name: the algorithm has written to learner.model.initial, which all nodes share; clone it"
        require(internal(self._setup.model.initial, "_version") == self._writes, shared)
        held, variants = [*by_seat.values()], self._setup.variants
        if not self._setup.algorithm.has_model:
            return self._setup.model.initial
        if not held and self._setup.algorithm.has_own_roles:
            return torch.empty(0)
        if variants is not None and not self._setup.has_server:  # as at a server, only the shared part is trained
            parts = torch.stack([variants[seat].variety.shared.take(each) for seat, each in by_seat.items()])
            return variants.general.variety.shared.put(self._setup.model.initial, self._mean(parts, by_seat))
        if self._setup.parts:
            return torch.cat(held)
        settings = self._setup.config.shape.settings
        if settings.gossips_by_rows or settings.finish == "agree":
            return self._mean(torch.stack(held), by_seat)
        return held[0] if self._setup.has_server else torch.stack(held).mean(0)

    def _mean(self, models: Tensor, seats: Iterable[int]) -> Tensor:
        """The mean of the seats' models, weighted as in their gossip. Equal numbers stay exactly equal."""
        differences = models - models[0]
        if not self._setup.config.shape.settings.gossips_by_rows:
            return models[0] + differences.mean(0)
        rows = models.new_tensor([len(self._setup.shards[seat]) for seat in seats])
        return models[0] + (rows / rows.sum()) @ differences

    def final_models(self, by_seat: Mapping[int, Tensor], rounds: Iterable[Round]) -> FinalModels:
        """The models with which the run ends. If it has diverged, these are the last sound ones."""
        params = self.model(by_seat)
        own = self._own_models(by_seat, params)
        is_apart = self._are_apart(by_seat)
        if not self._setup.algorithm.has_model or not len(params):
            return FinalModels(params, own, are_models_apart=is_apart)
        self._losses.add(done.metrics for done in rounds)
        models: dict[int | None, Tensor] = {None: params}
        models |= {seat: each for seat, each in own.items() if seat in self._setup.shards}
        found = run_virtual(self.soundness.examine(models, self._losses, self._compute))
        if found is None:
            return FinalModels(params, own, are_models_apart=is_apart)
        if found.models is not models:  # they are rolled back
            own = {seat: each for seat, each in found.models.items() if seat is not None}
        return FinalModels(found.models[None], own, found.sentence, is_apart)

    def _are_apart(self, by_seat: Mapping[int, Tensor]) -> bool:
        """Whether a user's own roles end without a common model: neither a server has one, nor all nodes the same."""
        if not self._setup.algorithm.has_own_roles or (self._setup.has_server and 0 in by_seat):
            return False
        held = [*by_seat.values()]
        return not held or not all(each.equal(held[0]) for each in held)

    def _own_models(self, by_seat: Mapping[int, Tensor], params: Tensor) -> dict[int, Tensor]:
        """The models of the seats that end with another than `params`."""
        setup = self._setup
        varied = () if setup.variants is None else setup.variants.seats
        return {
            seat: each for seat, each in by_seat.items() if seat in varied or not (setup.parts or each.equal(params))
        }


def _balance(setup: Setup, told: Observer, before: RunTotals) -> Balance | None:
    """The check that averaging keeps the mean of all models, or None if the course need not keep it."""
    config, settings = setup.config, setup.config.shape.settings
    if setup.algorithm.name not in CATALOGUE:  # a user's variant of one of ours has its traits, but may move the mean
        return None
    if setup.variants is not None:  # the check adds up whole models
        return None
    holds = checked(setup.algorithm, config.course, config.privacy, config.compress)
    if settings.has_secure_sums or not {"I12 in sum", "I12 of weights"}.intersection(holds):
        return None
    if setup.adversary is not None or setup.has_overlay:  # attackers and newcomers change the mean
        return None
    if settings.trains_personally:  # the check takes every training for one of the gossip model
        return None
    if config.model.wire != "float32" and not (setup.algorithm.traits and setup.algorithm.traits.rounds):
        return None  # without common rounds, senders do not keep their rounding errors
    from p2pfl.sim.balance import Balance  # noqa: PLC0415 - loads courses of gossip

    balance = Balance(setup.topology, setup.model.layout.trainable_numel, told)
    if settings.pace == "free":
        balance.excuse = "with course.pace = free nodes add less than they have learned"
    elif before.missing:  # D² and other algorithms carry the gap into later rounds
        balance.excuse = "updates were missing before the checkpoint"
    return balance
