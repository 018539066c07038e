"""Gives all nodes of a run the model that the sites have chosen with `round.keep`.

A script keeps a round only if it beats all before it, so the latest kept round is the best. Two nodes that compare
their rounds therefore agree on the later one, and the node that is behind gets its model. A server uses its own copy of
that round, since a single site could otherwise replace the run's result. Only if it has lost that, as by a backup, does
it fetch the model that most sites have named.

A site that has come late or has restarted may not know the best score, and so may keep a worse round. It asks the
others first, and gives way if one of them has passed that round over. loop/best_round.py has the script's side.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfl.errors import JournalError, LinkClosed, LinkError, RemoteError, RequestOutdated
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.script.backend.best_file import BestModel, LoopId, best_model_in, best_model_path, store_best_model
from p2pfl.sums.vectors import Vector, vector_hash
from p2pfl.system.offload import offload
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "AskPassed",
    "BestGiven",
    "BestModels",
    "BestPlace",
    "BestServer",
    "CompareBest",
    "FetchBest",
    "OwnBest",
    "Passed",
]

_SCORING_SECONDS = 300.0  # for a script that is still scoring the round in question; a hung one holds up nobody longer
_PASSED_ROUNDS = 100  # a site asks within the round itself, so it is seldom more than one behind
_CONTENT = "best model"


class OwnBest(Message, reveals=Reveals.NOTHING):
    """The rounds of the sender's best model; 0 if it has none."""

    rounds: int = 0


class CompareBest(Request[OwnBest], reveals=Reveals.NOTHING, task="name the best round"):
    """The sender's best model has so many rounds. The receiver gets that model if it is behind, and then answers."""

    loop: LoopId
    rounds: int
    size: int = 0
    digest: str = ""
    """These two describe the model's bytes, for a server that has lost it."""


class BestGiven(Message, reveals=Reveals.COMMON_MODEL):
    """A `BestModel`."""

    rounds: int
    content: Tensors


class FetchBest(Request[BestGiven], reveals=Reveals.NOTHING, task="send the best model"):
    """Send the best model of this loop."""

    loop: LoopId


class Passed(Message, reveals=Reveals.NOTHING):
    """Whether a script has ended the round in question without keeping it."""

    has_passed: bool = False


class AskPassed(Request[Passed], reveals=Reveals.NOTHING, task="say whether a round was kept"):
    """Has the receiver passed this round over? A server also asks its other sites."""

    loop: LoopId
    rounds: int


class BestPlace(NamedTuple):
    """The parts of a topology that `BestModels` needs."""

    node: Node
    home: Path | None
    partners: Callable[[], list[Peer]]
    """The linked members among peers, the server at a site, or the sites at the server."""
    finished_home: Callable[[Peer, str], Path | None] = lambda peer, origin: None
    """The folder of an earlier run, if a late site may have its end."""


class BestServer(NamedTuple):
    """The parts that only a server has."""

    own_model: Callable[[int], Awaitable[Vector | None]]
    """Gives its model after so many rounds, if it still has that."""
    sites: Callable[[], int]
    """The number of the run's sites, linked or not."""


class BestModels:
    """The role that holds the best model of the present loop, and hands out those of earlier ones."""

    def __init__(self, place: BestPlace) -> None:
        self.model: BestModel | None = None
        self._place = place
        self._node = place.node
        self._loop = LoopId(0, "")  # until `follow`
        self._size = 0
        self._server: BestServer | None = None
        self._named: dict[Peer, CompareBest] = {}  # at a server, each site's word on a model that it lacks
        self._earlier: dict[LoopId, BestModel | None] = {}  # those of this run's earlier loops, without a folder
        self._compared: dict[Peer, object] = {}  # the link and the rounds of the last comparison with each partner
        self._scored: int | None = None  # the round that the script has neither ended nor told the others of
        self._proposal: BestModel | None = None  # the script keeps that round, if the others agree
        self._passed = deque[int](maxlen=_PASSED_ROUNDS)
        self._turn = asyncio.Lock()  # several partners may tell of one model at once

    @property
    def rounds(self) -> int:
        return 0 if self.model is None else self.model.rounds

    async def serve(self, loop: LoopId, server: BestServer) -> None:
        """Be a loop's server."""
        self._server = server
        await self.follow(loop, size=0)

    async def follow(self, loop: LoopId, size: int) -> None:
        """Turn to a loop. `size`: the bytes of a model that is fetched."""
        self._size = size
        if loop == self._loop:  # a server that trains has begun before its script
            return
        async with self._turn:
            if self._place.home is None:
                self._earlier[self._loop] = self.model
            self.model = await self._stored(self._place.home, loop)
            self._loop = loop
        self._compared = {}
        self._passed.clear()

    # -- for the script ----------------------------------------------------------------------------------------------

    def begin_scoring(self, rounds: int | None) -> None:
        """From now on, the others wait for the script's choice in the round that leads to so many; None: for none."""
        self._scored = rounds
        self._proposal = None
        self._node.notify_change()

    def note_passed(self, rounds: int) -> None:
        self._passed.append(rounds)

    async def agree_on(self, proposal: BestModel) -> None:
        """Take a model unless another site passes its round over."""
        self._proposal = proposal
        self._node.notify_change()
        if not await self.is_passed(proposal.rounds):
            await self.take(proposal)

    async def take(self, model: BestModel) -> None:
        async with self._turn:
            await self._take(model)

    async def is_passed(self, rounds: int, asker: Peer | None = None) -> bool:
        """Wait for the choice of the others in a round. A site that is lost or has missed it has no say."""
        others = [peer for peer in self._place.partners() if peer is not asker]
        answers = await self._ask(others, AskPassed(self._loop, rounds))
        return any(answer.has_passed for answer in answers.values())

    async def compare(self, *, anew: bool = False) -> None:
        """Agree with each partner that does not know this node's best round, or with all of them `anew`."""
        model = self.model
        rounds = self.rounds
        due = [peer for peer in self._place.partners() if anew or self._compared.get(peer) != (peer.active, rounds)]
        self._compared |= {peer: (peer.active, rounds) for peer in due}  # also a silent one, which costs only one wait
        if not due:
            return
        news = CompareBest(self._loop, rounds)
        if model is not None:
            news = CompareBest(self._loop, rounds, len(model.content), await _digest(model))
        for peer, answer in (await self._ask(due, news)).items():
            await self._catch_up(peer, CompareBest(self._loop, answer.rounds))

    async def hand_on(self) -> None:
        """Call it before the node ends, since a script that has left its loop by `break` has told nobody."""
        if self.model is not None:
            await self.take(self.model)  # it waits for the file
            await self.compare()

    # -- for the other nodes -----------------------------------------------------------------------------------------

    @AskPassed.handler
    async def tell_choice(self, question: AskPassed, peer: Peer) -> Passed:
        if not self._is_present(question.loop, peer):
            return Passed()
        # `begin_scoring` and `agree_on` end this wait.
        await wait_while(self._node, lambda: self._scored == question.rounds and not self._proposal, _SCORING_SECONDS)
        if question.rounds in self._passed:
            return Passed(has_passed=True)
        return Passed(self._server is not None and await self.is_passed(question.rounds, asker=peer))

    @CompareBest.handler
    async def hear(self, news: CompareBest, peer: Peer) -> OwnBest:
        def is_choosing() -> bool:
            return self._scored == news.rounds > self.rounds and not self._proposal

        if self._is_present(news.loop, peer):
            # This script is about to keep the same model, which saves its transfer. `_take` ends the wait too.
            await wait_while(self._node, is_choosing, _SCORING_SECONDS)
            await self._catch_up(peer, news)
        model = await self._model_for(peer, news.loop)
        return OwnBest(0 if model is None else model.rounds)

    @FetchBest.handler
    async def give(self, request: FetchBest, peer: Peer) -> BestGiven:
        model = await self._model_for(peer, request.loop)
        if model is None:
            raise RequestOutdated("this node has no best model of that loop for the asker")
        return BestGiven(model.rounds, Tensors((_spec(len(model.content)),), (model.content.data,)))

    def _is_present(self, loop: LoopId, peer: Peer) -> bool:
        return loop == self._loop and peer in self._place.partners()

    async def _model_for(self, peer: Peer, loop: LoopId) -> BestModel | None:
        if self._is_present(loop, peer):
            return self.model
        if (home := self._place.finished_home(peer, loop.origin)) is not None:
            return await self._stored(home, loop)
        return await self._stored(self._place.home, loop) if peer in self._place.partners() else None

    # -- the model ---------------------------------------------------------------------------------------------------

    async def _catch_up(self, peer: Peer, news: CompareBest) -> None:
        """Get the model that a partner has named, if that is a later one."""
        async with self._turn:
            if news.rounds <= self.rounds:
                return
            if self._proposal is not None and self._proposal.rounds == news.rounds:
                model: BestModel | None = self._proposal
            elif self._server is None:
                model = await self._fetch(peer, self._size)
            else:
                model = await self._at_server(self._server, peer, news)
            if model is not None:
                await self._take(model)

    async def _at_server(self, server: BestServer, peer: Peer, news: CompareBest) -> BestModel | None:
        content = await server.own_model(news.rounds)
        if content is not None:
            return BestModel(news.rounds, content)
        self._named[peer] = news
        if not news.digest or 2 * [*self._named.values()].count(news) <= server.sites():
            return None
        model = await self._fetch(peer, news.size)
        is_named = model is not None and (model.rounds, await _digest(model)) == (news.rounds, news.digest)
        return model if is_named else None

    async def _fetch(self, peer: Peer, size: int) -> BestModel | None:
        spec = _spec(size)
        self._node.expect(spec)
        try:
            given = await peer.ask(FetchBest(self._loop))
        except LinkError, RemoteError:
            self._compared.pop(peer, None)  # so that the next round tries again
            return None
        if given.content.schema != (spec,):
            return None
        return BestModel(given.rounds, np.frombuffer(given.content[_CONTENT], np.uint8))

    async def _take(self, model: BestModel) -> None:
        if model.rounds <= self.rounds:
            return
        self.model = model
        self._node.notify_change()
        try:
            if self._place.home is not None:
                await store_best_model(self._place.home, self._loop, model)
        except JournalError as error:  # the run goes on while the disk is full
            self._node.emit(ScriptWarning(f"the folder lacks the best model, that of round {model.rounds}: {error}"))

    async def _stored(self, home: Path | None, loop: LoopId) -> BestModel | None:
        if home is None:
            return self._earlier.get(loop)
        if not best_model_path(home, loop).exists():  # as in most runs, which then need no thread
            return None
        try:
            return await asyncio.to_thread(best_model_in, home, loop)
        except JournalError as error:
            path = best_model_path(home, loop)
            self._node.emit(ScriptWarning(f"{path} cannot be used, so this node needs another's best model: {error}"))
            return None

    async def _ask[ReplyT: Message](self, peers: list[Peer], request: Request[ReplyT]) -> dict[Peer, ReplyT]:
        answers = {}
        with suppress(TimeoutError, LinkClosed):
            async with asyncio.timeout(_SCORING_SECONDS), self._node.ask_all(peers, request) as replies:
                async for peer, reply in replies:
                    answers[peer] = reply
        return answers


async def _digest(model: BestModel) -> str:
    return await offload(len(model.content), vector_hash, model.content)


def _spec(size: int) -> TensorSpec:
    return TensorSpec(_CONTENT, "u8", (size,))
