"""A node words the requests of p2pfl for people, and keeps quiet about those that merely come too late."""

import asyncio

import pytest

from p2pfl.consensus.messages import Consult, VoterState
from p2pfl.errors import ComputeError, RemoteError, RequestOutdated
from p2pfl.node.events import Trouble
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Request
from tests.node.kit import Log, Pong, linked, steps


class Bake(Request[Pong], task="finish baking"):
    pass


class Baker:
    def __init__(self, error: Exception | None = None) -> None:
        self._error = error

    @Bake.handler
    async def bake(self, request: Bake, peer: Peer) -> Pong:
        if self._error is not None:
            raise self._error
        return await asyncio.Future()

    @Consult.handler
    async def consult(self, request: Consult, peer: Peer) -> VoterState:
        return await asyncio.Future()


async def test_a_wait_names_the_task_and_never_a_message_of_p2pfl() -> None:
    async with linked(far=(Baker(),)) as (a, _), a.ask_all(a.peers, Bake()), a.ask_all(a.peers, Consult(1, 0)):
        await steps()
        assert [what for what, _ in a.waits()] == ["b to finish baking", "b to answer"]


@pytest.mark.parametrize("cause", [None, MemoryError()])
async def test_only_an_error_in_the_users_code_has_a_traceback(
    cause: Exception | None, caplog: pytest.LogCaptureFixture
) -> None:
    error = ComputeError("the trained model has NaN")
    error.__cause__ = cause
    async with linked(far=(Baker(error),)) as (a, b):
        log = Log(b)
        with pytest.raises(RemoteError, match="b failed to finish baking"):
            await a.peer("b").ask(Bake())
        (trouble,) = log.of(Trouble)
    (record,) = caplog.records
    assert (record.exc_info is None) == (cause is None)
    assert "Bake" not in f"{trouble} {record.getMessage()}"


async def test_an_outdated_request_is_no_trouble(caplog: pytest.LogCaptureFixture) -> None:
    async with linked(far=(Baker(RequestOutdated("round 3 is already committed")),)) as (a, b):
        log = Log(b)
        with pytest.raises(RemoteError, match="already committed"):
            await a.peer("b").ask(Bake())
        assert not log.of(Trouble)
    assert not caplog.records
