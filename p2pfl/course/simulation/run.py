"""Simulates a prepared course in one process, on virtual time."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import hashlib
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from p2pfl.compute.inline import Inline
from p2pfl.compute.modes import default_modes
from p2pfl.course.build import Setup
from p2pfl.course.building.own_algorithm import unsaved_state
from p2pfl.course.config import check_end, seat_tables
from p2pfl.course.runs.over_seeds import kept_by
from p2pfl.course.simulation.added_roles import AddedRoles
from p2pfl.course.simulation.checkpoint import Checkpoint
from p2pfl.course.simulation.notebook import plot_rounds, round_rows, rounds_table
from p2pfl.errors import ConfigError, NoUpdates
from p2pfl.learn.seeded import seeded_meanwhile
from p2pfl.node.events import Event
from p2pfl.node.own_roles import SeatRoles
from p2pfl.rounds.algorithm import HoldsModel, Resumes
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.open_world import OpenWorld
from p2pfl.sim.report import OpenRecorder, Recorder, Round, SeatRows
from p2pfl.sim.world import Observer, Seat, World
from p2pfl.tables.results.method_result import MethodResult, data_frame

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from pandas import DataFrame
    from torch import Tensor, nn

    from p2pfl.compute.job import Compute
    from p2pfl.course.simulation.modules import ModuleMaker
    from p2pfl.course.simulation.training import SimulatedTraining
    from p2pfl.sim.balance import Balance

__all__ = ["Outcome", "simulate"]


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a simulation.

    `params` is the server's model. Without a server, it is the mean over all honest nodes. In a vertical course, it is
    all parts of the model, one after the other. If seats have different models, it is the general one; see `own`.
    The mean of personal models suits no node: use `own`, or `module` with a seat.
    """

    params: Tensor
    """The final weights, as one flat vector."""
    rounds: list[Round]
    """The time, traffic and metrics of each round."""
    reason: str
    """Why the course has ended."""
    packets: int
    """The number of packets that all nodes have sent."""
    bytes: int
    """The size of these packets."""
    trace: str
    """A hash of the run's traffic, which is the same when a run is repeated."""
    virtual_seconds: float
    """The time that the course has taken on the simulated clock."""
    down_bytes: int = 0
    """The part of `bytes` that the server has sent; among peers, the first leader."""
    up_bytes: int = 0
    """The part of `bytes` that the server has received."""
    train_flops: float | None = None
    """The floating-point operations of the training on all nodes; None if they are unknown."""
    balance: Balance | None = None
    """The check that averaging has kept the mean, where it must."""
    hopeless: Mapping[int, str] = field(default_factory=dict)
    """The seats that have failed in every round, each with its last error."""
    broken_workers: str = field(default="", kw_only=True)
    """The error, if workers could not do the last training."""
    has_failed_training: bool = field(default=False, kw_only=True, compare=False)
    """Whether any client's training has raised an error, so that its round has gone on without it."""
    own: Mapping[int, Tensor] = field(default_factory=dict)
    """The models of the seats that end with another one than `params`."""
    end: Checkpoint = field(default_factory=Checkpoint)
    """The nodes after the last round. With a higher `course.rounds`, `simulate(setup, start=end)` continues from it."""
    result: str = ""
    """The result of a method on tables, such as `statistics`, as a JSON object. `params` is then empty."""
    skipped: int = 0
    """The number of rounds that all honest nodes have skipped. If these are most, the run has failed."""
    warning: str = ""
    """A sentence if more than a quarter of the rounds brought a node nothing from the others."""
    divergence: str = field(default="", kw_only=True)
    """A sentence with the evidence and the likely cause, if training has diverged. The run has then failed, and
    `params` and `own` are its last sound models."""
    method_result: MethodResult | None = field(default=None, kw_only=True, compare=False)
    """`result` as an object with typed fields; None unless a method of p2pfl has made it."""
    is_judged_by_clients: bool = field(default=False, kw_only=True)
    """Whether `client_accuracy` and `client_loss` describe the result, as they do for personal models."""
    are_models_apart: bool = field(default=False, kw_only=True)
    """Whether roles of your own have ended without a global model. If none has a model, `params` is empty."""
    _modules: ModuleMaker | None = field(default=None, kw_only=True, compare=False)
    _kept_by: Goal | None = field(default=None, kw_only=True, compare=False)

    @property
    def kept(self) -> Round | None:
        """The round whose metrics describe the final models, by `course.keep`. None if training has diverged."""
        if self.divergence or not self.rounds:
            return None
        if (goal := self._kept_by) is None:
            return self.rounds[-1]
        judged = [done for done in self.rounds if goal.name_in(done.metrics)]
        server = self.end.roles.get(0, [{}])[0]
        if "since_best" in server:  # not always the highest value: the server allows for clients that were away
            return next(islice(reversed(judged), int(server["since_best"]), None), None)
        return max(judged, key=lambda done: goal.merit(done.metrics) or 0.0, default=None)

    @property
    def skipped_most(self) -> bool:
        """Whether more than half of the rounds were skipped."""
        return 2 * self.skipped > len(self.rounds)

    def module(self, seat: int | None = None) -> nn.Module:
        """A new torch module with the trained weights, as `load_run` gives it. `seat`: the model of this node."""
        if self._modules is None:
            why = "methods on tables, vertical courses and pickled outcomes have none"
            raise ConfigError(f"this outcome has no module: {why}; use its method_result or params")
        return self._modules.module(self.params, self.own, seat)

    def frame(self) -> DataFrame:
        """A pandas frame with a row for each round: its time, traffic, participants and metrics."""
        return data_frame(round_rows(self.rounds))

    def plot(self, metric: str = "", axes: Axes | None = None, **style: Any) -> Axes:
        """Draw a metric by round; by default the result's accuracy, or else its loss. It needs matplotlib.

        Give the result to another plot as `axes`, with a `label` for each, to compare runs in one picture. `style`: any
        arguments of matplotlib's `plot`.
        """
        return plot_rounds({"": [self.rounds]}, metric, axes, self.is_judged_by_clients, **style)

    def __repr__(self) -> str:
        last = self.rounds[-1].metrics if self.rounds else {}
        return f"<Outcome of {len(self.rounds)} rounds: {', '.join(f'{name} {last[name]:.4f}' for name in last)}>"

    def _repr_html_(self) -> str:
        """The table that a notebook shows."""
        return rounds_table(self.rounds) if self.method_result is None else self.method_result._repr_html_()

    def __await__(self) -> Generator[None, None, Outcome]:
        """Return this result, so that programs can await it with or without a running event loop."""
        yield from ()
        return self


@dataclass(frozen=True, slots=True, repr=False)
class _TableOutcome(Outcome):
    """The outcome of a method on tables. Its empty `params` load torch, so they are made when asked for."""

    params: Tensor = field(init=False, compare=False)

    def __getattr__(self, name: str) -> Tensor:
        if name != "params":
            raise AttributeError(name)
        import torch  # noqa: PLC0415 - see above

        return torch.empty(0)


@default_modes()
def simulate(  # noqa: PLR0913 - a public function, which has grown by options
    setup: Setup,
    compute: Compute | None = None,
    ended: Callable[[Round], None] = lambda done: None,
    told: Observer = lambda seconds, seat, event: None,
    start: Checkpoint | None = None,
    saved: Callable[[Checkpoint], None] = lambda checkpoint: None,
    until: int = 0,
    learned: Callable[[int, Tensor], None] | None = None,
    made: Callable[[Seat], None] | None = None,
    roles: SeatRoles | None = None,
) -> Outcome:
    """Simulate a prepared course. `ended` is called after each round, `told` for every other event.

    - `compute`: runs the training; by default on the event loop's own thread.
    - `start`: the checkpoint to continue from.
    - `saved`: is called with each new checkpoint; `start.standing.every` sets their distance in rounds.
    - `until`: stop at the checkpoint after this round, as if the process were interrupted there; 0: run to the end.
    - `learned`: is called after each round, counted from 1, with the model that the nodes have then.
    - `made`: is called for each new node, before it starts.
    - `roles`: makes further roles for each new node; see `p2pfl.simulate`.

    Raises Stalled, which names what the nodes wait for, and any error that a role raises.
    """
    check_end(setup.config)
    reached, training = start or Checkpoint(), None
    _refuse_lost_attributes(setup, reached)
    if setup.budgets is not None and not reached.standing.round:
        setup.budgets.begin_again()
    if setup.kind.trains:
        from p2pfl.course.simulation.training import SimulatedTraining  # noqa: PLC0415 - loads torch

        training = SimulatedTraining(setup, compute, told, reached.standing)
    stretch, rounds, skipped = _Stretch(setup, training, ended, told, learned, made, roles), list[Round](), 0
    while True:
        # The user's algorithm, sampler or rule may draw. A resumed run has the same stretches, and so the same numbers.
        with seeded_meanwhile(seed_of(setup.config.seed, "own code", reached.standing.round)):
            recorder, vectors, reached = stretch.run(reached)
        rounds, skipped = rounds + recorder.rounds, skipped + recorder.skipped
        if recorder.reason or reached.standing.round >= setup.config.course.rounds:
            break
        saved(reached)
        if 0 < until <= reached.standing.round:
            break
    standing, reason = reached.standing, recorder.reason
    if not reason and setup.algorithm.has_own_roles and standing.round == setup.config.course.rounds:
        reason = f"all {standing.round} rounds are done"
    outcome: Callable[..., Outcome] = _TableOutcome if training is None else _trained(training, vectors, rounds)
    return outcome(
        rounds,
        f"{skipped} of {len(rounds)} rounds were skipped" if 2 * skipped > len(rounds) else reason,
        standing.packets,
        standing.bytes,
        standing.trace,
        standing.seconds,
        standing.down_bytes,
        standing.up_bytes,
        standing.flops,
        end=reached,
        result="" if setup.algorithm.has_model else str(reached.roles[0][0]["result"]),
        skipped=skipped,
        warning=recorder.warning,
        is_judged_by_clients=setup.config.shape.is_judged_by_clients,
        _kept_by=kept_by(setup.config.shape),
    )


def _refuse_lost_attributes(setup: Setup, start: Checkpoint) -> None:
    """Raise ConfigError if this simulation makes a half of a user's algorithm anew, without all its attributes."""
    if start.standing.every or start.standing.round:
        remade = setup.own_halves
    elif setup.config.shape.settings.is_elected:  # the server's half goes on from the state that the peers have agreed
        remade = setup.own_halves[:1]
    else:
        return
    if problem := unsaved_state(remade):
        raise ConfigError("; ".join(problem))


def _trained(training: SimulatedTraining, vectors: Mapping[int, Tensor], rounds: list[Round]) -> Callable[..., Outcome]:
    """`Outcome`, with the fields about models and their training filled in."""
    final = training.final_models(vectors, rounds)
    return partial(
        Outcome,
        final.params,
        own=final.own,
        divergence=final.divergence,
        are_models_apart=final.are_models_apart,
        balance=training.balance,
        hopeless=training.attempts.hopeless,
        broken_workers=training.attempts.broken,
        has_failed_training=training.attempts.has_failed,
    )


@dataclass(frozen=True, slots=True)
class _Stretch:
    """Runs the rounds of one simulated world: the whole course, or the part between two checkpoints."""

    setup: Setup
    training: SimulatedTraining | None  # None: the course works on tables
    ended: Callable[[Round], None]
    told: Observer
    learned: Callable[[int, Tensor], None] | None
    made: Callable[[Seat], None] | None
    own_roles: SeatRoles | None

    @property
    def balance(self) -> Balance | None:
        return self.training.balance if self.training else None

    def run(self, start: Checkpoint) -> tuple[Recorder, dict[int, Tensor], Checkpoint]:
        """Run on from `start`. Returns the record of the rounds, the final models by seat, and the new checkpoint."""
        setup, before, balance = self.setup, start.standing, self.balance
        training, world = self.training, self._world(start)
        expected = 1 if setup.has_server or setup.algorithm.rotates else setup.topology.n
        attackers, metrics = setup.config.attack.seats, setup.config.metrics

        def ended(done: Round) -> None:
            if done.round <= before.round and setup.algorithm.has_own_roles:
                raise ConfigError(
                    f"course.name: the algorithm has run round {done.round} again after the checkpoint of round "
                    f"{before.round}; save the round in `state`, restore it in `resume`, and loop over "
                    "context.rounds_from(round)"
                )
            self.ended(done)
            if self.learned is not None:
                self.learned(done.round, training.model(self._held(world)) if training else setup.model.initial)

        recording = OpenRecorder if setup.has_overlay else Recorder
        tables = seat_tables(setup.config)
        given = world.wire, expected, ended, self.told, before.bytes, metrics, attackers
        recorder = recording(*given, tables=tables, rows_of=cache(self._rows_of))
        clock = [before.seconds]

        def observe(seconds: float, seat: int, event: Event) -> None:
            clock[0] = seconds
            recorder(seconds, seat, event)
            if training is not None:
                training.notice(seconds, event)

        try:
            run_virtual(world.run(observe), before.seconds)
        except NoUpdates:
            if training is None or not training.has_diverged:
                raise
            recorder.reason = "no round has brought an update"  # the outcome gives the cause, as for a later round
        recorder.conclude(clock[0])
        if expected > 1 and 0 < before.every == len(recorder.rounds) < setup.config.course.rounds - before.round:
            recorder.reason = ""  # some nodes have stopped early, but others may only pause
        by_seat = {number: seat.roles for number, seat in world.seats.items()}
        if balance is not None:
            balance.end(before.round + len(recorder.rounds))
        led = world.seats[0].node.statistics() if setup.has_server else None
        standing = replace(
            before,
            down_bytes=before.down_bytes + (led.bytes_sent if led else 0),
            up_bytes=before.up_bytes + (led.bytes_received if led else 0),
            round=before.round + len(recorder.rounds),
            seconds=clock[0],
            packets=before.packets + world.wire.packets,
            bytes=before.bytes + world.wire.bytes,
            missing=before.missing + recorder.missing,
            flops=training.meter.flops if training else before.flops,
            trace=_chained(before.trace, world.wire.trace),
        )
        states = {
            seat: [role.state() for role in roles if isinstance(role, Resumes)] for seat, roles in by_seat.items()
        }
        stored = {seat: found for seat, found in states.items() if found}
        return recorder, self._held(world), Checkpoint(standing, stored)

    def _rows_of(self, seat: int) -> SeatRows:
        """The weights of a peer's metrics. Under a robust rule, those of evaluations are equal, as at a server."""
        learner = self.setup.learner(seat, Inline())
        if learner.shard is None:
            return SeatRows()
        if not self.setup.config.shape.settings.takes_plain_mean:
            return SeatRows(len(learner.shard))
        return SeatRows(len(learner.shard), len(learner.measured), len(learner.tested or learner.measured))

    def _held(self, world: World) -> dict[int, Tensor]:
        """The models that the honest nodes have now, by seat."""
        if self.training is not None and world.elects:
            return self.training.held_by_voters(world.seats)
        attackers = self.setup.config.attack.seats
        honest = (number for number, seat in world.seats.items() if number not in attackers and not seat.tap.over)
        roles = ((seat, role) for seat in honest for role in world.seats[seat].roles)
        return {seat: role.params for seat, role in roles if isinstance(role, HoldsModel)}

    def _world(self, start: Checkpoint) -> World:
        """Make the world with all nodes, whose roles continue from `start`."""
        setup, config, training, before = self.setup, self.setup.config, self.training, start.standing
        stop = before.round + before.every if before.every else None

        def roles(seat: int, compute: Compute) -> tuple[object, ...]:
            made = setup.roles(seat, training.on(seat, compute) if training else compute, stop)
            if training is not None:
                training.let_updates_stay(made)
            if seat in start.roles:
                resuming = (role for role in made if isinstance(role, Resumes))
                for role, state in zip(resuming, start.roles[seat], strict=True):
                    role.resume(state)
            if self.balance is not None:
                self.balance.begin(seat, made)
            return made

        sleepers, on_made = setup.sleepers, self.made
        if self.own_roles is not None:
            added = AddedRoles(self.own_roles, sleepers, on_made)
            sleepers, on_made = added.sleepers, added.add_to
        elects = config.shape.settings.is_elected
        changes = setup.has_overlay or (elects and config.topology.open)
        kind = partial(OpenWorld, rounds=config.course.rounds) if changes else World
        world = kind(
            setup.topology.n,
            roles,
            training.begin_world() if training else Inline(),
            config.network,
            config.devices,
            config.seed,
            sleepers,
            config.availability,
            setup.servers,
            made=on_made,
            only_asked=training is not None and training.only_asked,
            elects=elects,
            strict=True,
        )
        if training is not None:
            training.attempts.failed = world.aborts
        return world


def _chained(before: str, trace: str) -> str:
    """Combine the digest of earlier worlds with that of the newest."""
    return hashlib.blake2b(f"{before}/{trace}".encode(), digest_size=16).hexdigest() if before else trace
