"""A client answers only the requests that its course has."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import RemoteError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import Evaluate, Train
from tests.node.kit import make, until

LDP = {"mode": "ldp", "epsilon": 1.0}


def prepared(course: dict[str, Any], **tables: Any) -> Setup:
    usual = {"name": "fedavg", "rounds": 2, "weights": "equal"}
    return prepare(from_mapping({"course": usual | course, "topology": {"n": 2}, "data": {"subsample": 0.05}} | tables))


@asynccontextmanager
async def client(setup: Setup, seat: int = 1, server: int = 0) -> AsyncIterator[Peer]:
    network = MemoryNetwork()
    async with (
        make(network, "client", *setup.roles(seat, Inline()), seat=seat) as node,
        make(network, "server", peers=["client"], seat=server) as asking,
    ):
        await until(lambda: node.at(server) is not None and asking.at(seat) is not None)
        yield asking.at(seat)


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, LDP, {**LDP, "mode": "cdp"}])
@pytest.mark.parametrize("evaluate", ["server", "none"])
async def test_metrics_are_refused_unless_clients_evaluate(privacy: dict[str, Any], evaluate: str) -> None:
    setup = prepared({"evaluate": evaluate}, privacy=privacy)
    async with client(setup) as peer:
        with pytest.raises(RemoteError, match=r"course\.evaluate"):
            await peer.ask(Evaluate(0, setup.learner(0, Inline()).tensors(setup.model.initial), False))


async def test_only_the_rounds_of_the_course_are_answered() -> None:
    setup = prepared({"evaluate": "clients"})
    model = setup.learner(0, Inline()).tensors(setup.model.initial)
    async with client(setup) as peer:
        assert (await peer.ask(Train(1, model))).num_examples
        assert (await peer.ask(Evaluate(1, model, False))).rating.num_examples
        for request in (Train(2, model), Train(-1, model), Evaluate(2, model, False)):
            with pytest.raises(RemoteError, match="has 2 rounds"):
                await peer.ask(request)


async def test_a_client_below_an_edge_counts_the_rounds_of_the_edge() -> None:
    setup = prepared({"name": "hierarchical", "edge_rounds": 3}, topology={"n": 7})
    model, seat = setup.learner(0, Inline()).tensors(setup.model.initial), max(setup.shards)
    async with client(setup, seat, setup.topology.union.parent(seat)) as peer:
        await peer.ask(Train(5, model))
        for request in (Train(6, model), Evaluate(0, model, False)):
            with pytest.raises(RemoteError):
                await peer.ask(request)


async def test_a_round_that_is_repeated_with_other_models_cannot_exceed_the_epsilon_of_the_course() -> None:
    setup = prepared({}, privacy=LDP)
    learner = setup.learner(0, Inline())
    async with client(setup) as peer:
        for shift in (0, 0, 1):  # the same request gets the same update
            await peer.ask(Train(0, learner.tensors(setup.model.initial + shift)))
        with pytest.raises(RemoteError, match="the privacy budget is spent"):
            await peer.ask(Train(0, learner.tensors(setup.model.initial + 2)))
    assert setup.report().epsilon == pytest.approx(1.0, rel=1e-3)
