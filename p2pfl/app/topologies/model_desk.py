"""The models that a site fetches from its server: the mean of a sampled round, and a final model that it has missed."""

from __future__ import annotations

import asyncio

import numpy as np
from safetensors.numpy import load_file

from p2pfl.app.host.joining.resume import begun, resume_run
from p2pfl.app.host.options import NodeOptions
from p2pfl.app.host.running import RunResult, report
from p2pfl.app.runs.script_folders import COURSE_RUN
from p2pfl.app.terminal.console import Display
from p2pfl.app.topologies.meeting import ScriptMeeting
from p2pfl.errors import CourseError, RemoteProtocolError
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.rounds.messages import MODEL
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["ModelDesk"]


class ModelGiven(Message, reveals=Reveals.COMMON_MODEL):
    """The global model as one vector; None if the server no longer has the one that was asked for."""

    params: Tensors | None


class FetchMean(Request[ModelGiven], reveals=Reveals.NOTHING, task="end the round"):
    """Send the model after so many rounds, once it is committed; see `ScriptCourse.returns_means`."""

    rounds: int


class FetchFinal(Request[ModelGiven], reveals=Reveals.NOTHING, task="send the final model"):
    """Send the final model, with its tensors in the order of their names."""


class ModelDesk:
    """The role that gives these models out at the hub, and fetches them at a site."""

    def __init__(self, meeting: ScriptMeeting) -> None:
        self._meeting = meeting
        self._node = meeting.node
        self._rounds = 0
        self._latest: Tensors | None = None  # after so many rounds

    def publish(self, rounds: int) -> None:
        """Offer the server's present model, which is committed."""
        server = next(role for role in self._node.roles if isinstance(role, HoldsModel))
        self._rounds = rounds
        self._latest = _as_tensors(server.params.numpy())
        self._node.notify_change()

    async def final_model(self) -> dict[str, Floats]:
        """The model with which this node's course has ended."""
        return await asyncio.to_thread(load_file, self._meeting.home.path / COURSE_RUN / "model.safetensors")

    async def fetch_mean(self, rounds: int, layout: ArrayLayout) -> dict[str, Floats] | None:
        given = await self._meeting.ask_hub(FetchMean(rounds))
        return None if given.params is None else _arrays(given, layout)

    async def fetch_final(self, layout: ArrayLayout, options: NodeOptions, display: Display) -> None:
        """End this site's course with the model of the finished server. Raises CourseError if that is not its model."""
        stored = begun(options, self._node.id, None)
        if stored is None or self._meeting.course.shape.ends_with_own_models:
            raise CourseError(
                "the run has finished without this site, which therefore has no final model; get the global model "
                "with `p2pfl export` at the server, or begin a new run"
            )
        given = await self._meeting.ask_hub(FetchFinal())
        by_name = ArrayLayout.of(dict(sorted(layout.shapes.items())))
        params = np.empty(layout.numel, np.float32)
        layout.write(params, _arrays(given, by_name))
        kept = resume_run(display, stored)
        with kept.folder:
            ran = RunResult({}, 0.0, self._node.statistics())
            await asyncio.to_thread(report, kept, display, ran, layout, params)

    @FetchMean.handler
    async def give_mean(self, request: FetchMean, peer: Peer) -> ModelGiven:
        self._meeting.site_of(peer)
        # `publish` ends this wait, or else the end of the course, which sends the last mean by itself.
        await wait_while(self._node, lambda: self._rounds < request.rounds and not self._meeting.is_over, None)
        return ModelGiven(self._latest if self._rounds == request.rounds else None)

    @FetchFinal.handler
    async def give_final(self, request: FetchFinal, peer: Peer) -> ModelGiven:
        self._meeting.site_of(peer)
        await wait_while(self._node, lambda: not self._meeting.is_over, None)  # a restarted server reads its folder
        arrays = await self.final_model()
        return ModelGiven(_as_tensors(np.concatenate([arrays[name].ravel() for name in sorted(arrays)])))


def _as_tensors(params: Floats) -> Tensors:
    return Tensors((TensorSpec(MODEL, "f32", (len(params),)),), (params.data,))


def _arrays(given: ModelGiven, layout: ArrayLayout) -> dict[str, Floats]:
    if given.params is None or given.params.schema != (TensorSpec(MODEL, "f32", (layout.numel,)),):
        raise RemoteProtocolError("the server's model does not fit that of this script")
    return layout.views(np.frombuffer(given.params[MODEL], "<f4"))
