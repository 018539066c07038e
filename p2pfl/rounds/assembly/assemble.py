"""Builds the roles of an algorithm with a server and clients from its strategy and the features that wrap it."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from p2pfl.aggregators.spec import COORDINATED_RULES
from p2pfl.errors import require
from p2pfl.learn.model import Model
from p2pfl.privacy.spec import COORDINATED
from p2pfl.rounds.algorithm import Algorithm, SeatContext, Traits
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.compatibility import check_seat, checks_itself
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.server.client import Trainer, duties_of
from p2pfl.rounds.server.profiles import ProfileCollector, ProfileServer
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.seatwise import SeatwiseServer
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Seatwise, Strategy, Training
from p2pfl.rounds.server.wrappers.compressed import compressed
from p2pfl.rounds.server.wrappers.finetuned import tuned
from p2pfl.topology.graph import Topology

__all__ = ["check_robust", "clients_of", "other_roles", "server_algorithm", "sleepers_of", "star_needed"]


def _strategy(context: SeatContext, algorithm: Algorithm, plain: Strategy) -> Strategy:
    """Add fine-tuning and noise to the strategy of an algorithm, as the settings ask for.

    Raises ConfigError for settings that conflict.
    """
    settings = context.settings
    if checks_itself(context):
        check_seat(context, algorithm, traits_of(plain, context.learner.model, algorithm.traits))
    if not settings.robust.plain:
        others = context.least - 1 if context.least else len(context.topology.union.neighbors(0))
        _check_members(context, settings.enough(others + settings.server_trains))
    if algorithm.traits is not None and algorithm.traits.needs_each_update and not context.seat:
        require(
            isinstance(plain.central(), Seatwise),
            f"course.name is {algorithm.name!r}, which declares needs_each_update; derive its server's half from "
            "Seatwise",
        )
    plain = tuned(plain, context.learner, settings)
    if settings.server_trains and not context.seat:
        require(
            type(plain.local()).personal is Training.personal,
            f"course.server_trains is true, but each client of this {algorithm.name} course ends with a model of its "
            "own, and the server keeps only the common one; leave out course.server_trains",
        )
    if context.privacy.plain:
        return plain
    from p2pfl.rounds.server.wrappers.noisy import noised  # noqa: PLC0415 - loads what few courses need

    return noised(plain, context)


def _cast(context: SeatContext, strategy: Strategy, server: type[Server]) -> tuple[object, ...]:
    """The server, or a client."""
    settings = context.settings
    if settings.privacy != "plain":
        from p2pfl.rounds.assembly.summing import secret_role  # noqa: PLC0415 - loads what few courses need

        return (secret_role(context, strategy),)
    strategy = compressed(strategy, context.learner, context.compress, context.tally)
    if context.seat:
        trainer = Trainer(context.learner, 0, context.journal, strategy, duties_of(context))
        return (trainer, ProfileServer(context.learner, settings.ask)) if settings.ask else (trainer,)
    clients = _opening(context) if context.least else context.topology.union.neighbors(0)
    role = server(context.learner, settings, clients, context.stop, context.journal, strategy)
    if settings.ask:
        role.ask_clients(ProfileCollector())
    return (role,)


def _opening(context: SeatContext) -> Opening:
    """The numbers of clients in an open course. A round needs enough of them for the robust rule."""
    settings = context.settings
    least = context.least - 1 + settings.server_trains
    return Opening.of(least, lambda clients: _check_members(context, min(clients, settings.enough(clients))))


def _elected(context: SeatContext) -> tuple[object, ...]:
    """The roles of a seat that may become the server."""
    from p2pfl.rounds.election.candidate import Candidate  # noqa: PLC0415 - loads what few courses need

    candidate = Candidate(context, clients_of(context.topology.union))
    return candidate.council, candidate


def traits_of(strategy: Strategy, model: Model, declared: Traits | None = None) -> Traits:
    """The traits of an algorithm once its strategy is known, which may send other updates than was declared."""
    up, down = strategy.up.sizes, strategy.down.sizes
    alone = set(up) == {MODEL} and (strategy.relative or up[MODEL] == down[MODEL])
    return replace(
        declared or Traits(),
        difference=strategy.relative,
        sends_extra_state=not alone,
        whole=up.get(MODEL) == model.layout.numel,
        comparable_updates=strategy.comparable,
    )


def check_robust(context: SeatContext, strategy: Strategy, updates: int) -> None:
    """Raise ConfigError if the robust rule conflicts with other settings.

    `updates`: the number of updates that end a round.
    """
    check_seat(context, None, traits_of(strategy, context.learner.model))
    _check_members(context, updates)


def _check_members(context: SeatContext, updates: int) -> None:
    """Raise ConfigError if a round can end with too few updates for the robust rule."""
    robust = context.settings.robust
    if not robust.plain:
        given, whose = (robust.groups, "course.robust.groups is") if robust.groups else (updates, "a round ends with")
        robust.check(COORDINATED_RULES, given, whose)


def other_roles(settings: FedAvgSettings) -> tuple[type, ...]:
    """The roles that these settings need instead of the usual ones; see Algorithm.others."""
    if settings.coordinator == "elect":
        from p2pfl.rounds.election.candidate import Candidate  # noqa: PLC0415 - the same
        from p2pfl.rounds.election.council import Council  # noqa: PLC0415 - loads what few courses need

        return Council, Candidate
    if settings.privacy != "plain":
        from p2pfl.rounds.assembly.summing import SECRET_ROLES  # noqa: PLC0415 - loads what few courses need

        return SECRET_ROLES[settings.privacy]
    return ()


def star_needed(topology: Topology) -> str | None:
    hub = topology.neighbors(0) == tuple(clients_of(topology))
    return None if hub else "seat 0, the server, must be linked to every other seat, as in a star"


def clients_of(topology: Topology) -> range:
    return range(1, topology.n)


def sleepers_of(topology: Topology, settings: FedAvgSettings) -> Collection[int]:
    """All clients, unless they take part in elections or keep secrets between rounds."""
    return clients_of(topology) if settings.coordinator == "fixed" and settings.privacy == "plain" else ()


def server_algorithm(
    name: str,
    settings: type[FedAvgSettings],
    strategy: Callable[[Learner, Any], Strategy | Callable[[int], Strategy]],
    *,
    remembers: bool | Callable[[Any], bool] = False,
    server: type[Server] = Server,
    compresses: bool = True,
    traits: Traits | None = None,
) -> Algorithm:
    """Declare an algorithm with a server and clients; `strategy(learner, settings)` creates its strategy.

    If the strategy depends on the number of clients, that returns a function from this number to the strategy.
    `remembers`: clients keep a state between rounds, so they do not sleep. They also keep one if `course.private` is
    set. A function decides that from the settings.
    `server`: a server class that does not work round by round.
    `compresses`: updates are averaged linearly, so that [compress] is possible.
    `traits`: all else that the compatibility table needs to know. By default, updates are models, and the
    invariants are I1 and, with rounds, I2 and I10. I9 is added if clients keep no state and send whole models.
    """

    def checked(context: SeatContext) -> Strategy:
        found = strategy(context.learner, context.settings)
        return _strategy(context, algorithm, found if isinstance(found, Strategy) else found(context.topology.n - 1))

    def roles_of(context: SeatContext) -> tuple[object, ...]:
        found = checked(context)
        return _elected(context) if context.settings.coordinator == "elect" else _cast(context, found, server)

    def check(context: SeatContext) -> None:
        found = checked(context)
        context.settings.rules.sampling.sampler()  # raises if it names no function
        if context.settings.privacy != "plain":
            from p2pfl.rounds.secure.session import SecAggContext  # noqa: PLC0415 - loads what few courses need

            SecAggContext.of(context, found)
        else:
            compressed(found, context.learner, context.compress, context.tally)

    def sleepers(topology: Topology, settings: FedAvgSettings) -> Collection[int]:
        keeps = (remembers(settings) if callable(remembers) else remembers) or bool(CommonSettings(settings).private)
        return () if keeps else sleepers_of(topology, settings)

    def others(settings: FedAvgSettings) -> tuple[type, ...]:
        return (server, ProfileCollector, Trainer, ProfileServer) if settings.ask else other_roles(settings)

    traits = replace(traits or Traits(), rounds=server is Server, stateful=remembers is True)
    server = SeatwiseServer if traits.needs_each_update else server
    fits = compresses and server is Server  # compression needs updates that start from the model that was sent last
    if traits.invariants is None:
        alike = traits.whole and traits.comparable_updates and not (remembers or traits.needs_each_update)
        shared = ("I9",) if alike else ()
        traits = replace(traits, invariants=(("I1", "I2", "I10") if traits.rounds else ("I1",)) + shared)
    algorithm = Algorithm(
        name, settings, (server, Trainer), roles_of, clients_of, "star", star_needed, sleepers,
        compresses=fits, others=others, privacy=COORDINATED if fits else (),
        traits=traits, check=check,
    )  # fmt: skip
    return algorithm
