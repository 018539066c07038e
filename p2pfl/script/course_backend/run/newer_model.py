"""Keeps a run from going back behind the model of its sites, as it would after its server has restored a backup.

A site trains no round before the newest one that it has had, and tells the server instead. The server then takes up the
sites' model, or stops all nodes. A healthy run has none of these messages.
"""

import asyncio
from collections import Counter
from contextlib import suppress

import numpy as np

from p2pfl.errors import CourseError, LinkError, RemoteError, RemoteProtocolError, RequestOutdated
from p2pfl.learn.arrays import Floats
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.rounds.messages import MODEL
from p2pfl.rounds.script_hooks import SkipsRounds
from p2pfl.script.course_backend.run.contributors import ContributorLog
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import NewsTaken
from p2pfl.script.course_backend.run.model_store import ModelGiven, ModelStore, as_tensors
from p2pfl.script.course_backend.run.round_runner import RoundRunner
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.sums.vectors import vector_hash
from p2pfl.system.offload import offload
from p2pfl.text import plain, some
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["RollbackGuard"]

_ASK_SECONDS = 1.0  # A site that has failed to answer is asked again after so long, since its link may not change.
_BEHIND = "the server's folder has an older state of this run, as after a backup was restored"


class ReportNewer(Request[NewsTaken], reveals=Reveals.NOTHING, task="catch up with its sites"):
    """The sender holds the model after so many rounds. The answer comes once the server is as far."""

    rounds: int


class HeldModel(Message, reveals=Reveals.NOTHING):
    """A site's newest model. The `digest` is empty unless it is one that the server has sent to all."""

    rounds: int
    digest: str


class NameModel(Request[HeldModel], reveals=Reveals.NOTHING, task="name its model"):
    """The server asks which model a site holds."""


class ReturnModel(Request[ModelGiven], reveals=Reveals.NOTHING, task="return the global model"):
    """The server asks for that model."""


class ServerBehind(Message, reveals=Reveals.NOTHING):
    """The server stops, and so must the receiver."""

    reason: str


class RollbackGuard:
    """The role of a server and of its sites. All rounds are those of the script."""

    def __init__(
        self, meeting: ScriptMeeting, store: ModelStore, means: ContributorLog, runner: RoundRunner, tasks: NodeTasks
    ) -> None:
        self._meeting = meeting
        self._store = store
        self._means = means
        self._runner = runner
        self._tasks = tasks
        self._node = meeting.node
        self._course = meeting.course
        self._rounds = 0  # in the server's model
        self._ahead: tuple[int, Peer] | None = None  # the rounds of a site that has more, and that site

    # -- a site ------------------------------------------------------------------------------------------------------

    async def keep(self, round: int) -> None:
        """Raise RequestOutdated for a training that would replace a newer model."""
        held = await self._store.held_rounds()
        if round < held:
            await self._meeting.ask_hub(ReportNewer(held))
            raise RequestOutdated(f"this site has the model after round {held} already")

    async def _global_model(self, peer: Peer) -> Floats | None:
        """This site's model, for its server. Any other than the global one may show the site's data."""
        if peer.id != self._meeting.home.facts.hub or not self._meeting.is_here(peer):
            raise RemoteProtocolError("only the server of this run may ask for a site's model")
        last = None if self._course.why_no_global_model else await self._store.stored_model()
        is_newest = last is not None and last.rounds == await self._store.held_rounds()  # The disk may have been full.
        return np.asarray(last.params, np.float32) if last is not None and is_newest else None

    @NameModel.handler
    async def name_model(self, request: NameModel, peer: Peer) -> HeldModel:
        params = await self._global_model(peer)
        digest = "" if params is None else await offload(len(params), vector_hash, params)
        return HeldModel(await self._store.held_rounds(), digest)

    @ReturnModel.handler
    async def return_model(self, request: ReturnModel, peer: Peer) -> ModelGiven:
        params = await self._global_model(peer)
        return ModelGiven(None if params is None else as_tensors(params))

    @ServerBehind.handler
    def stop(self, message: ServerBehind, peer: Peer) -> None:
        if peer.id == self._meeting.home.facts.hub and self._meeting.is_here(peer):
            self._tasks.fail(CourseError(plain(f"{message.reason:.1000}")))

    # -- the server --------------------------------------------------------------------------------------------------

    async def begin_round(self, round: int) -> None:
        """Note a round of the course, and hold it while a site is ahead. Sites that are not would fork the run."""
        self._rounds = round * self._course.trainings
        await wait_while(self._node, lambda: self._ahead is not None, None)  # `catch_up` ends this wait.

    @ReportNewer.handler
    async def hear(self, request: ReportNewer, peer: Peer) -> NewsTaken:
        self._meeting.site_of(peer)
        if request.rounds > self._rounds:  # Otherwise the site has only got a request late.
            self._ahead = self._ahead or (request.rounds, peer)
            self._node.notify_change()
            await wait_while(self._node, lambda: self._ahead is not None, None)  # `catch_up` ends this wait.
        return NewsTaken()

    async def catch_up(self) -> None:
        """Take up the sites' model whenever it is newer. Raises CourseError if that cannot be right."""
        while True:
            await wait_while(self._node, lambda: self._ahead is None, None)  # `hear` ends this wait.
            try:
                rounds, params = await self._agreed_model()
            except CourseError as error:
                await self._stop_all(ServerBehind(str(error)))
                raise
            taken = f"so it takes up the sites' model after round {rounds}; its history lacks the rounds in between"
            self._node.emit(ScriptWarning(f"{_BEHIND}, {taken}"))
            self._runner.skip_to(rounds, params)
            self._means.skip_to(rounds)
            self._rounds = rounds
            self._ahead = None
            self._node.notify_change()

    async def _agreed_model(self) -> tuple[int, Floats]:
        """The newest model, once most sites have named it. A few sites must not be able to replace the run's model."""
        server = next((role for role in self._node.roles if isinstance(role, SkipsRounds)), None)
        if server is None or not server.needs_only_model or self._course.why_no_global_model:
            raise self._refusal("this course needs more than that model to go on, such as its optimizer's state")
        held: dict[int, HeldModel] = {}
        with self._node.waiting("the sites to name their models") as reword:
            while True:
                looked = self._node.changes
                await self._ask_sites(held)
                newest, holders = self._newest(held)
                sites = {*self._meeting.roster.expected, *held}
                missing = sites - held.keys()
                if 2 * (len(holders) + len(missing)) <= len(sites):
                    raise self._refusal("too few sites have the same model")
                if 2 * len(holders) > len(sites):
                    params = await self._fetch(newest, holders, len(server.params))
                    if params is not None:
                        return newest.rounds, params
                names = some([self._node.members.name_of_seat(seat) for seat in sorted(missing or holders)])
                reword(f"{names} to confirm the model after round {newest.rounds}, which this server has lost")
                # `ScriptMeeting.news` ends this wait when a site is back.
                await change_by(self._node, looked, asyncio.get_running_loop().time() + _ASK_SECONDS)

    def _members(self) -> dict[int, Peer]:
        """The nodes that are in this run now, by seat."""
        seats = {self._meeting.seat_of(peer): peer for peer in self._node.peers if self._meeting.is_here(peer)}
        return {seat: peer for seat, peer in seats.items() if seat is not None}

    async def _ask_sites(self, held: dict[int, HeldModel]) -> None:
        """Add the answers of the sites that have given none yet. Raises CourseError."""
        for seat, peer in self._members().items():
            news = self._meeting.news_of(peer)
            if news is not None and (news.is_over or news.has_left):  # The others would end with another model.
                raise self._refusal("some sites have finished the run")
            if seat not in held:
                with suppress(LinkError, RemoteError):
                    held[seat] = await peer.ask(NameModel())

    def _newest(self, held: dict[int, HeldModel]) -> tuple[HeldModel, list[int]]:
        """The most usual model of the latest round, and the seats that can return it."""
        assert self._ahead is not None, "a site is ahead"
        rounds = max([self._ahead[0], *(each.rounds for each in held.values())])
        digests = Counter(each.digest for each in held.values() if each.rounds == rounds and each.digest)
        newest = HeldModel(rounds, max(digests, key=digests.__getitem__, default=""))
        return newest, [seat for seat, each in held.items() if each == newest and each.digest]

    async def _fetch(self, model: HeldModel, holders: list[int], size: int) -> Floats | None:
        """The model from the first holder that gives the right one."""
        for seat, peer in self._members().items():
            with suppress(LinkError, RemoteError):
                given = (await peer.ask(ReturnModel())).params if seat in holders else None
                if given is None or [(each.name, each.shape) for each in given.schema] != [(MODEL, (size,))]:
                    continue
                params = np.frombuffer(given[MODEL], "<f4").copy()
                if await offload(size, vector_hash, params) == model.digest:
                    return params
        return None

    def _refusal(self, cause: str) -> CourseError:
        assert self._ahead is not None, "a site is ahead"
        rounds, site = self._ahead
        return CourseError(
            f"{_BEHIND}, and cannot take up the model of {site.name} after round {rounds}, since {cause}. All sites "
            "keep their models. Put the server's newer folder back; or give all nodes another name in run=, and load "
            "that model with p2pfl.load_run before the script opens its Group"
        )

    async def _stop_all(self, message: ServerBehind) -> None:
        """Tell the other nodes, which would wait for this server otherwise. Some may still be dialling it."""
        told: set[int] = set()
        with suppress(TimeoutError):
            async with asyncio.timeout(GRACE_SECONDS):
                while True:
                    looked = self._node.changes
                    untold = {seat: peer for seat, peer in self._members().items() if seat not in told}
                    await self._node.tell_all(untold.values(), message)
                    told.update(untold)
                    if told.issuperset(self._meeting.roster.expected):
                        return
                    await self._node.change(looked)  # `ScriptMeeting.news` ends this wait when a site is back.
