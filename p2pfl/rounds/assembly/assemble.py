"""Builds the roles of an algorithm with a server and clients from its strategy and the features that wrap it."""

from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

from p2pfl.aggregators.rules import SERVER
from p2pfl.errors import require
from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.learn.model import Model
from p2pfl.learn.subset import Pieces
from p2pfl.privacy.spec import COORDINATED
from p2pfl.rounds.algorithm import Algorithm, Remembering, SeatContext, Traits
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.compatibility import check_seat, checks_itself
from p2pfl.rounds.election.seat_parts import SeatParts
from p2pfl.rounds.layers import Layer, layered
from p2pfl.rounds.learner import Learner, Variety
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.privacy_names import CONSISTENT, SECAGG
from p2pfl.rounds.server.aggregation import PlainAggregation
from p2pfl.rounds.server.best_personal import BestAnnouncer, PersonalBest, clients_keep_best, may_keep_best
from p2pfl.rounds.server.client import Trainer, duties_of
from p2pfl.rounds.server.own_requests import answering_roles, check_own_requests, innermost
from p2pfl.rounds.server.profiles import ProfileCollector, ProfileServer
from p2pfl.rounds.server.roll_call import Opening
from p2pfl.rounds.server.seatwise import SeatwiseServer, SingleAggregation
from p2pfl.rounds.server.server import Server
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Seatwise, Strategy, Training
from p2pfl.rounds.server.wrappers.compressed import compressed
from p2pfl.rounds.server.wrappers.finetuned import tuned
from p2pfl.rounds.server.wrappers.optimized import optimized
from p2pfl.rounds.server.wrappers.rescaled import with_rescale
from p2pfl.rounds.server.wrappers.selected import selected
from p2pfl.rounds.server.wrappers.statistics import averaging_statistics
from p2pfl.topology.graph import Topology

__all__ = ["WRAPPERS", "check_robust", "clients_of", "other_roles", "server_algorithm", "sleepers_of", "star_needed"]


def _strategy(context: SeatContext, algorithm: Algorithm, plain: Strategy) -> Strategy:
    """Wrap the strategy of an algorithm in the layers that the settings ask for.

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
    if settings.server_trains and not context.seat and settings.coordinator == "fixed":
        require(
            type(plain.local()).personal is Training.personal and settings.finetuning(context.learner.train) is None,
            f"course.server_trains is true, but each client of this {algorithm.name} course ends with a model of its "
            "own, and the server keeps only the global one",
            remedy="leave out course.server_trains",
            settings=("course.server_trains",),
        )
    return layered(replace(plain, central=partial(with_rescale, plain.central)), context, WRAPPERS)


def _selects(context: SeatContext) -> bool:
    """Whether compressed updates go into a sum with masks or noise, so that all must have the same entries."""
    return (context.settings.privacy != "plain" or context.privacy.mode == "cdp") and not context.compress.plain


def _compression(context: SeatContext) -> CompressSpec:
    return context.compress.for_server(has_momentum=CommonSettings(context.settings).has_server_momentum)


def _selected(strategy: Strategy, context: SeatContext) -> Strategy:
    if not _selects(context):
        return strategy
    unsent = ("selection",) if strategy.summed else ()  # what a client has not sent yet is not in the sum
    is_masked = context.settings.privacy != "plain"
    wrapped = selected(strategy, context.learner, _compression(context).up, is_masked=is_masked)
    return replace(wrapped, summed=strategy.summed + unsent)


def _compressed(strategy: Strategy, context: SeatContext) -> Strategy:
    spec = _compression(context)
    if _selects(context):
        spec = CompressSpec(down=spec.down)
    return compressed(strategy, context.learner, spec, context.tally)


def _noised(plain: Strategy, context: SeatContext) -> Strategy:
    if context.privacy.plain:
        return plain
    from p2pfl.rounds.server.wrappers.noisy import noised  # noqa: PLC0415 - loads what few courses need

    return replace(noised(plain, context), needs_fixed_total=context.privacy.mode != "ldp")


WRAPPERS: dict[Layer, Callable[[Strategy, SeatContext], Strategy]] = {
    Layer.RUNNING_STATISTICS: averaging_statistics,
    Layer.SERVER_OPTIMIZER: optimized,
    Layer.FINE_TUNING: lambda strategy, context: tuned(strategy, context.learner, context.settings),
    Layer.SHARED_SELECTION: _selected,
    Layer.NOISE: _noised,
    Layer.COMPRESSION: _compressed,
}


def _cast(
    context: SeatContext, strategy_in: Callable[[SeatContext], Strategy], server: type[Server]
) -> tuple[object, ...]:
    """The server, or a client; with an elected leader, a seat is both."""
    strategy = strategy_in(context)
    settings, parts = context.settings, _parts(context, strategy, server)
    if clients_keep_best(settings, context.learner, strategy):
        parts = replace(parts, announcer=BestAnnouncer())
    if settings.coordinator == "elect":
        from p2pfl.rounds.election.training_peer import TrainingPeer  # noqa: PLC0415 - loads what few courses need

        client = parts.client() if context.seat or settings.server_trains else None
        leading, led = context, parts
        if (variety := context.learner.variety) is not None:  # all peers commit one model, without their own rows
            leading = replace(context, learner=_with_general_model(context.learner, variety))
            led = replace(parts, strategy=_parts(leading, strategy_in(leading), server).strategy)
        return (*TrainingPeer(leading, led, client).roles, *_client_roles(context, parts, client))
    if context.seat:
        return _client_roles(context, parts, parts.client())
    clients = parts.opening or context.topology.union.neighbors(0)
    given = (context.learner, settings, clients, context.stop, context.journal, parts.strategy)
    if parts.aggregation is PlainAggregation:  # a user's own class of servers may take no more
        role = server(*given)
    else:
        role = server(*given, aggregation=parts.aggregation, own=parts.client() if settings.server_trains else None)
    if parts.profiles is not None:
        role.ask_clients(parts.profiles)
    role.announcer = parts.announcer
    return (role,)


def _with_general_model(learner: Learner, variety: Variety) -> Learner:
    general = replace(variety, shared=Pieces(variety.general.layout, variety.shared.names))
    return replace(learner, model=variety.general, variety=general, test=None)


def _parts(context: SeatContext, strategy: Strategy, server: type[Server]) -> SeatParts:
    """Raises ConfigError if the strategy does not allow the course's masked sums."""
    if context.settings.privacy != "plain":
        from p2pfl.rounds.assembly.summing import secure_parts  # noqa: PLC0415 - loads what few courses need

        return secure_parts(context, strategy)
    client = partial(Trainer, context.learner, 0, context.journal, strategy, duties_of(context))
    aggregation = SingleAggregation if server is SeatwiseServer else PlainAggregation
    profiles = ProfileCollector() if context.settings.ask else None
    return SeatParts(strategy, aggregation, client, _opening(context) if context.least else None, profiles=profiles)


def _client_roles(context: SeatContext, parts: SeatParts, client: Trainer | None) -> tuple[object, ...]:
    if client is None:
        return ()
    roles: list[object] = [client, *answering_roles(client)]
    if asked := context.settings.ask:
        roles.append(ProfileServer(context.learner, asked, client.obey))
    if parts.announcer is not None:
        roles.append(PersonalBest(client))
    return tuple(roles)


def _opening(context: SeatContext) -> Opening:
    """The numbers of clients in an open course. A round needs enough of them for the robust rule."""
    settings = context.settings
    least = context.least - 1 + settings.server_trains
    return Opening.of(least, lambda clients: _check_members(context, min(clients, settings.enough(clients))))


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
        robust.check(SERVER, given, whose)


def other_roles(settings: FedAvgSettings, server: type[Server] = Server) -> tuple[type, ...]:
    """The roles that these settings need, and the parts that send messages for them; see Algorithm.others."""
    leading: tuple[type, ...] = (server,)
    rest: tuple[type, ...] = (ProfileCollector, Trainer, ProfileServer) if settings.ask else (Trainer,)
    if settings.coordinator == "elect":
        from p2pfl.rounds.election.training_peer import ROLES  # noqa: PLC0415 - loads what few courses need

        leading = ROLES
    if settings.privacy != "plain":
        from p2pfl.rounds.assembly.summing import secure_roles  # noqa: PLC0415 - loads what few courses need

        rest = secure_roles(settings)
        if settings.coordinator == "elect" and settings.privacy in (SECAGG, CONSISTENT):
            from p2pfl.consensus.spread_sums import SpreadSumMember  # noqa: PLC0415 - as above

            rest = (*rest, SpreadSumMember)
    if may_keep_best(settings):
        rest = (*rest, BestAnnouncer, PersonalBest)
    return (*leading, *rest)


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
        return _cast(context, checked, server)

    def check(context: SeatContext) -> None:
        found = checked(context)
        check_own_requests(context, found, has_rounds=server in (Server, SeatwiseServer))
        context.settings.rules.sampling.sampler()  # raises if it names no function
        _parts(context, found, server)

    def halves(context: SeatContext) -> Collection[type[Remembering]]:
        found = checked(context)
        played = [found.local() if context.seat else found.central()]
        if context.settings.server_trains and not context.seat and context.learner.shard is not None:
            played.append(found.local())
        return [type(innermost(half)) for half in played]

    def sleepers(topology: Topology, settings: FedAvgSettings) -> Collection[int]:
        keeps = (remembers(settings) if callable(remembers) else remembers) or bool(CommonSettings(settings).private)
        return () if keeps else sleepers_of(topology, settings)

    traits = replace(traits or Traits(), rounds=server is Server, stateful=remembers is True)
    server = SeatwiseServer if traits.needs_each_update else server
    fits = compresses and server is Server  # the server knows the model from which an update starts
    needs_no_start = compresses and traits.difference and not traits.rounds
    if traits.invariants is None:
        alike = traits.whole and traits.comparable_updates and not (remembers or traits.needs_each_update)
        shared = ("I9",) if alike else ()
        traits = replace(traits, invariants=(("I1", "I2", "I10") if traits.rounds else ("I1",)) + shared)
    algorithm = Algorithm(
        name, settings, (server, Trainer), roles_of, clients_of, "star", star_needed, sleepers,
        compresses=fits or needs_no_start, others=partial(other_roles, server=server),
        privacy=COORDINATED if fits else (), traits=traits, check=check, halves=halves,
    )  # fmt: skip
    return algorithm
