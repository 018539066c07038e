"""The global models of a node: those that it stores, the mean of a sampled round, and a final one that it missed."""

import asyncio
from typing import NamedTuple

import numpy as np
from safetensors.numpy import load_file

from p2pfl.course.config import course_hash, to_mapping
from p2pfl.course.hosting.joining.driver import OwnCode
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun, begin, begun, resume_run
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.hosting.running import RunResult, report
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.course.runs.script_folders import COURSE_RUN
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.finish.agreeing import keep_agreed
from p2pfl.rounds.messages import MODEL
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.stored.course_end import final_vector
from p2pfl.script.stored.last_model import LastModel, LastModelFile, last_model_in
from p2pfl.sums.vectors import Vector
from p2pfl.terminal.console import Display
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["NO_FINAL_MODEL", "FetchedModel", "ModelGiven", "ModelStore", "as_tensors", "final_model_in"]

NO_FINAL_MODEL = (
    "the run has finished without this site, and gives it no final model, since each site ends with one of its own; "
    "get one with `p2pfl export` at another node, or begin a new run"
)


class ModelGiven(Message, reveals=Reveals.COMMON_MODEL):
    """The global model as one vector; None if the server no longer has the one that was asked for."""

    params: Tensors | None


class FetchMean(Request[ModelGiven], reveals=Reveals.NOTHING, task="end the round"):
    """Send the model after so many rounds, once it is committed; see `ScriptCourse.returns_means`."""

    rounds: int


class FetchedModel(NamedTuple):
    """A final model that another node has given."""

    given: ModelGiven
    agreed: int
    """In gossip, the number of sites whose models are in it."""


class ModelStore:
    """The role that gives out those means at the hub, and takes both kinds in at a site."""

    def __init__(self, meeting: ScriptMeeting) -> None:
        self._meeting = meeting
        self._node = meeting.node
        self._rounds = 0
        self._latest: Tensors | None = None  # after so many rounds
        self._course = meeting.course
        self._file = LastModelFile(meeting.home.path, meeting.course.trainings)
        self._is_saved = True
        self._held_rounds: int | None = None  # of this site's newest model; None until that is known

    async def publish(self, rounds: int) -> None:
        """At the server, store its present model, and offer it to sampled sites. `rounds`: those of the course."""
        if not self._meeting.is_server:
            return
        params = next(role for role in self._node.roles if isinstance(role, HoldsModel)).params.numpy()
        if rounds and self._course.returns_means:
            self._rounds = rounds
            self._latest = as_tensors(params)
            self._node.notify_change()
        await self._store(rounds * self._course.trainings, params)

    async def note_received(self, rounds: int, params: Floats) -> None:
        """At a site, store a model of the course before the script gets it. `rounds`: those of the script."""
        # Between two rounds of a hierarchy's root, the sites below each edge server have a model of their own.
        is_global = rounds % self._course.trainings == 0
        if is_global and not self._meeting.is_server:  # A server that trains has stored it, or a later one.
            self._held_rounds = rounds
            await self._store(rounds, params)

    async def held_rounds(self) -> int:
        """The rounds in the newest global model that this site has got, also before a restart."""
        last = await self.stored_model() if self._held_rounds is None else None
        if self._held_rounds is None:  # A model may have come during the read.
            self._held_rounds = 0 if last is None else last.rounds
        return self._held_rounds

    async def stored_model(self) -> LastModel | None:
        """None also if its file is damaged. The next round replaces that."""
        try:
            return await asyncio.to_thread(last_model_in, self._meeting.home.path)
        except JournalError:
            return None

    async def _store(self, rounds: int, params: Floats) -> None:
        """The run goes on while the disk is full, and its folder then has an earlier model."""
        try:
            await self._file.keep(rounds, params)
        except JournalError as error:
            if self._is_saved:
                self._node.emit(NotDurable(f"the model after round {rounds}", str(error), disk=error.disk))
            self._is_saved = False
        else:
            self._is_saved = True

    def keep_before(self, stage: int, rounds: int) -> None:
        """See `StopPlace.keep_model_before`."""
        self._file.keep_before(stage, rounds)

    async def own_model(self, rounds: int) -> Vector | None:
        """At the server, its model after so many rounds, as bytes. A site names a round before it begins the next."""
        home = self._meeting.home
        last = await asyncio.to_thread(last_model_in, home.path)
        if last is not None and last.rounds == rounds:
            return last.params.view("u1")
        if rounds not in (home.facts.rounds, home.facts.end):
            return None
        await wait_while(self._node, lambda: not self._meeting.is_over, None)  # `ScriptSeat.run_course` ends this wait.
        return (await asyncio.to_thread(final_vector, home.path / COURSE_RUN)).view("u1")

    async def final_model(self) -> dict[str, Floats]:
        """The model with which this node's course has ended."""
        return await asyncio.to_thread(load_file, self._meeting.home.path / COURSE_RUN / "model.safetensors")

    async def fetch_mean(self, rounds: int, layout: ArrayLayout) -> dict[str, Floats] | None:
        given = await self._meeting.ask_hub(FetchMean(rounds))
        if given.params is None:
            return None
        params = _vector(given, layout)
        kept = self._file.kept
        if kept is None or kept.rounds < rounds:  # This site's next training may have come first.
            await self.note_received(rounds, params)
        return layout.views(params)

    async def end_with(
        self, fetched: FetchedModel | None, code: OwnCode, layout: ArrayLayout, options: NodeOptions, display: Display
    ) -> None:
        """End this site's course, which the others have finished. Without their model, it keeps its own last one."""
        stored = begun(options, self._node.id, None)
        params = np.empty(layout.numel, np.float32)
        if fetched is not None:
            by_name = ArrayLayout.of(dict(sorted(layout.shapes.items())))
            layout.write(params, by_name.views(_vector(fetched.given, by_name)))
        else:
            params[:] = await self._own_last_model(stored, code)
        kept = self._begin_empty(options) if stored is None else resume_run(display, stored)
        with kept.folder:
            if fetched is not None and fetched.agreed:  # `p2pfl export` then calls it final, and this site hands it on.
                await keep_agreed(kept.journal, params, fetched.agreed)
            ran = RunResult({}, 0.0, self._node.statistics())
            await asyncio.to_thread(report, kept, display, ran, layout, params)

    async def _own_last_model(self, stored: StoredRun | None, code: OwnCode) -> Floats:
        """The first weights stand in if the site has made no round, since an error would keep it from all later runs.

        They pass for no result: `FinalWeights` raises RoundsAbandoned in each start, and `stored_model` refuses them.
        Nor do they leave: a site of gossip hands out only an agreed model, and a later run compares them as any first
        weights.
        """
        last = None if stored is None else stored.journal.last()
        if last is not None and "params" in last.state:
            return np.asarray(last.state["params"], np.float32)
        received = await self.stored_model()
        if received is not None:  # The script has begun to train it, and so has freed its own first weights.
            return received.params
        assert code.first is not None, "a script has first weights"
        return code.first().params

    def _begin_empty(self, options: NodeOptions) -> OpenRun:
        """The run folder of a site that has missed all rounds."""
        facts = self._meeting.home.facts
        config = self._meeting.course.config(facts.rounds)
        mark = RunMark(facts.run, course_hash(config), self._node.id, facts.seat)
        return begin(options, mark, to_mapping(config))

    @FetchMean.handler
    async def give_mean(self, request: FetchMean, peer: Peer) -> ModelGiven:
        self._meeting.site_of(peer)
        # `publish` ends this wait, or else the end of the course, which sends the last mean by itself.
        await wait_while(self._node, lambda: self._rounds < request.rounds and not self._meeting.is_over, None)
        return ModelGiven(self._latest if self._rounds == request.rounds else None)


async def final_model_in(home: RunHome) -> ModelGiven:
    """The model with which a run's course has ended, with its tensors in the order of their names."""
    arrays = await asyncio.to_thread(load_file, home.path / COURSE_RUN / "model.safetensors")
    return ModelGiven(as_tensors(np.concatenate([arrays[name].ravel() for name in sorted(arrays)])))


def as_tensors(params: Floats) -> Tensors:
    return Tensors((TensorSpec(MODEL, "f32", (len(params),)),), (params.data,))


def _vector(given: ModelGiven, layout: ArrayLayout) -> Floats:
    if given.params is None or given.params.schema != (TensorSpec(MODEL, "f32", (layout.numel,)),):
        raise RemoteProtocolError("the server's model does not fit that of this script")
    return np.frombuffer(given.params[MODEL], "<f4")
