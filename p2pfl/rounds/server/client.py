"""The client of a server, for all algorithms. The client's half of the strategy contains what differs."""

import asyncio
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

import numpy.typing as npt
from torch import Tensor

from p2pfl.compute.around import Watched
from p2pfl.errors import RemoteProtocolError, TrainingDiverged
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.specs import TESTED
from p2pfl.learn.training.train import FitResult
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor, below, prefixed
from p2pfl.rounds.client_events import ModelOverflowed, RoundMissed
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import MODEL, Evaluate, Finish, Finished, Rating, Score, Train, Update, UpdateLate, number
from p2pfl.rounds.script_hooks import NO_SCRIPT, ScriptHooks, script_of
from p2pfl.rounds.server.allowed_requests import AllowedRequests
from p2pfl.rounds.server.strategy import PersonalModelTraining, Strategy, Training, averaging
from p2pfl.rounds.server.summed_state import SummedState
from p2pfl.rounds.server.update_cache import UpdateCache
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.system.offload import offload
from p2pfl.wire.memory import release_idle
from p2pfl.wire.tensor import Tensors

__all__ = ["ElectedServer", "Outbox", "Trainer", "duties_of"]

_LOCAL = "local."  # prefix for the state of the client's half
_SERVED = "served"  # in the state of a client that has received the result
_BEST = "personal-best"  # the name of a client's own model of the best round, in its state
_QUICK_SECONDS = 1.0  # beside a training that is quicker, getting new memory each round would be a large cost


class Outbox:
    """Makes a client's answers. Keeps the newest update, together with the state of the client's half after it.

    Without a journal, an update is only kept if the client has a state, because training twice would change the state
    twice.
    """

    def __init__(self, learner: Learner, strategy: Strategy, durable: RoundStore) -> None:
        self.local = strategy.local()
        self._learner = learner
        self._round_learner = learner  # only for updates, and not for personal models
        self._strategy = strategy
        self._summed = SummedState(strategy, self.local)
        self._training_seconds = math.inf  # of the last training, in real time
        self._last_round = -1  # that a script has trained
        self.stateful = self.local.stateful or learner.keeps_state
        held = durable.journal is not None or self.stateful
        self._owed = UpdateCache(durable, self._packed, self._unpacked, strategy.up.numel) if held else None
        if self._owed is not None and (kept := self._owed.kept) is not None:
            self.resume(below(_LOCAL, kept))
            self._last_round = int(kept["round"])

    def state(self) -> RoleState:
        """The state of the client's half and function, and what it takes to take back the newest update."""
        return {**self._summed.state(), **self._learner.client_state.state()}

    def resume(self, state: RoleState) -> None:
        """Restore a state."""
        self._summed.resume(self._learner.client_state.resume(state))

    def let_updates_stay(self) -> None:
        """Leave the updates on the accelerator, if this client does nothing with them. Only for a simulation."""
        up = self._strategy.up
        is_sent_whole = up is self._learner.parts and not up.halved
        if is_sent_whole and self._owed is None and hasattr(self.local.train, "sends_as_trained"):
            self._round_learner = replace(self._learner, may_stay=True)

    async def update(
        self,
        node: Node,
        round: int,
        params: Tensors,
        *,
        counted: int | None = None,
        is_elected: bool = False,
        salt: str = "",
        script: ScriptHooks = NO_SCRIPT,
    ) -> Update:
        """The update of a round, trained from what the server has sent. A repeated request gets the same update.

        `counted`: see Train. `salt`: see Learner.
        """
        down = self._strategy.down
        received = await offload(down.numel, down.vector, params)
        if script.traits.owns_training:
            train = partial(self._train_script, script, round, received, counted, salt)
        else:
            train = partial(self._train, self._round_learner, round, received, counted, salt)
        if self._owed is None:
            return await train()
        key = f"{round}/{await self._learner.digest_of_sent(received, params)}"
        if script.traits.repeats_rounds and salt:  # a script repeats a round from the same model, and must train for it
            key += f"/{salt}"
        if script.is_withdrawn and round == self._last_round:
            if not script.wants_training:
                return Update.abstention(round)
            self.forget()
            self._last_round = round - 1
        if script.wants_training and self._owed.forget_abstention():
            self._last_round = round - 1  # no sum was lost if it trains again
        return await self._owed.update(node, key, train, outlasts_request=is_elected or script.traits.owns_training)

    async def vector(self, update: Update) -> Tensor:
        """An update of this client as a vector. If it is not finite, drop it and raise TrainingDiverged."""
        try:
            with _own_numbers():
                return await offload(self._strategy.up.numel, self._strategy.up.vector, update.params)
        except TrainingDiverged:
            self._last_round = update.round - 1  # no sum was lost if it trains again
            self.forget()
            raise

    def forget(self) -> None:
        """See UpdateCache.forget."""
        if self._owed is not None:
            self._owed.forget()

    def release(self) -> bool:
        """See UpdateCache.release. A client with a state keeps its update: a damaged file would make it train twice."""
        return self._owed is not None and not self.stateful and self._owed.release()

    async def saved(self) -> Update | None:
        """See UpdateCache.saved."""
        return None if self._owed is None else await self._owed.saved()

    def end_rounds(self, rounds: int) -> None:
        """See UpdateCache.end_rounds."""
        if self._owed is not None:
            self._owed.end_rounds(rounds)

    async def score(self, round: int, params: Tensors) -> Score:
        """Evaluate the model that this client uses in a round, on its own examples."""
        served = await self.read(params)
        learner = self._learner.at(round).aside()
        found = await self.local.evaluate(learner, served, learner.measured)
        if learner.tested is None:
            return Score(Rating(found.figures, found.num_examples), {})
        test = await self.local.evaluate(learner, served, learner.tested)
        figures = found.figures | {TESTED + name: value for name, value in test.figures.items()}
        return Score(Rating(figures, found.num_examples).with_tested(test.num_examples), {})

    async def read(self, served: Tensors) -> Tensor:
        """Convert what the server has sent for evaluation. Raises RemoteProtocolError if it is malformed."""
        parts = self._strategy.served or self._learner.parts
        return await offload(parts.numel, parts.vector, served)

    def close(self) -> None:
        """Stop accepting repeated requests. Requests in progress may still be answered while the node stops."""
        if self._owed is not None:
            self._owed.close()

    async def _train_script(
        self, script: ScriptHooks, round: int, received: Tensor, counted: int | None, salt: str
    ) -> Update:
        """The weight is read from the trainings themselves, since a strategy with noise reports 1 for all."""
        weights: list[float] = []

        async def note(done: Sequence[tuple[object, object]]) -> None:
            weights.extend(result.num_examples for _, result in done if isinstance(result, FitResult))

        if round <= self._last_round:
            script.note_lost(round)
        learner = replace(self._learner, compute=Watched(self._learner.compute, note))
        update = await self._train(learner, round, received, counted, salt)
        self._last_round = round
        return Update.abstention(round) if weights and not any(weights) else update

    async def _train(self, learner: Learner, round: int, received: Tensor, counted: int | None, salt: str) -> Update:
        if self._strategy.summed and counted is not None:
            self._summed.begin(round, counted)
        learner = learner.at(round).allowing(1)
        if self._training_seconds > _QUICK_SECONDS:
            release_idle()  # the buffers of the last round would lie beside the gradients and activations
        began = time.monotonic()
        trained = await self.local.train(replace(learner, salt=salt) if salt else learner, received, round)
        self._training_seconds = time.monotonic() - began
        up = self._strategy.up
        convert = up.stand_in if learner.may_stay and not trained.vector.is_cpu else up.tensors
        with _own_numbers():
            sent = await offload(up.numel, convert, trained.vector)
        return Update(round, sent, trained.num_examples, number(trained.loss))

    def _packed(self, params: Tensors) -> RoleState:
        return {"vector": self._strategy.up.packed(params), **prefixed(_LOCAL, self.state())}

    def _unpacked(self, kept: RoleState) -> Tensors:
        return self._strategy.up.tensors(as_tensor(kept["vector"]))


@contextmanager
def _own_numbers() -> Iterator[None]:
    """A RemoteProtocolError about this client's own update would count against the server that has asked for it."""
    try:
        yield
    except RemoteProtocolError:
        raise TrainingDiverged from None


def duties_of(context: SeatContext, each: int = 1) -> AllowedRequests:
    """The requests that the course has for a client. `each`: its rounds in one round of the course."""
    settings = context.settings
    return AllowedRequests.of(settings.name, settings.rounds * each, settings.evaluate, noisy=not context.privacy.plain)


class ElectedServer(Protocol):
    """A server that changes, as its client sees it; see `election/training_peer.py`."""

    withholds: bool
    """Whether an update stays at its client, and other peers fetch slices of it."""

    @property
    def fewest_in_a_sum(self) -> int:
        """Half of the updates that a round should have, so that a leader cannot pick a few of its own choice."""

    def is_leader(self, peer: Peer) -> bool:
        """Whether this peer leads now."""

    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises a P2pflError if it does not."""

    async def model(self, round: int, sent: Tensors, peer: Peer | None) -> Tensors:
        """The model to train from, which `sent` may only name. Raises a P2pflError if the round is over."""

    def note_sent(self, update: Update) -> None:
        """Hear of an update that the leader gets whole. Other peers may need it too."""

    def withhold(self, vector: npt.NDArray[Any], digest: str) -> Tensors:
        """Keep an update for the peers that add it up. Returns the tensors that the leader gets in its place."""

    async def known_hosts(self, node: Node, round: int) -> KnownHosts | None:
        """The hosts that this peer counts in a masked sum of this round."""

    def has_met(self, node: Node, peer_id: str) -> bool:
        """Whether this peer trains in the course, and has proved its identity on a link with this node."""


class Trainer:
    """A client that trains whenever its server asks, until the course is over."""

    elected: ElectedServer | None = None
    """Takes the place of the seat `server`, if the server is elected."""
    _best: Tensor | None = None  # its personal model of the best round; see best_personal.py

    def __init__(
        self,
        learner: Learner,
        server: int,
        journal: Journal | None = None,
        rule: Strategy | None = None,
        duties: AllowedRequests | None = None,
    ) -> None:
        """`server`: the seat whose requests it accepts; `rule`: the strategy, federated averaging by default."""
        self._duties = duties or AllowedRequests()
        self.params: Tensor = learner.model.initial
        self.server = server
        self._learner = learner
        self._strategy = averaging(learner) if rule is None else rule
        self._served = self._strategy.served or learner.parts
        self._final: Tensor = self.params  # the result, after so many rounds
        self._rounds = 0
        self._last_request: Train | None = None  # the last request of an endless course
        self._durable = RoundStore(journal)
        self.outbox = Outbox(learner, self._strategy, self._durable)
        self._over = asyncio.Event()

    @property
    def only_trains(self) -> bool:
        """Whether the client only trains from the model that it receives and sends the trained model back."""
        whole = self._strategy.down is self._strategy.up is self._served is self._learner.parts
        return whole and type(self.outbox.local) is Training

    @property
    def stateful(self) -> bool:
        """Whether the client's half or function remembers something between rounds."""
        return self.outbox.stateful

    async def run(self, node: Node) -> None:
        node.agree(self._served.schema, *self._strategy.down.schemas, *self._strategy.up.schemas)
        try:
            with node.waiting("the end of the course", kind="end"):
                await self._over.wait()
        finally:
            self.close()
        if self._best is not None:
            self.params = self._best
            return
        learner = self._learner.at(self._rounds).allowing(0)
        self.params = await self.outbox.local.personal(learner, self._final)  # the server does not wait for this

    def state(self) -> RoleState:
        """The state of the client's half, and its best model. Nothing else lasts from round to round."""
        state = self.outbox.state()
        return state if self._best is None else {**state, _BEST: self._best}

    def resume(self, state: RoleState) -> None:
        if self.elected is not None:  # the journal's rounds have the server's state
            return
        if _SERVED in state:  # the state of the client's half was saved with its last update
            self._final, self._rounds = as_tensor(state[_SERVED]), int(state["rounds"])
            self._over.set()
        elif state:
            if _BEST in state:
                self._best = as_tensor(state[_BEST])
            self.outbox.resume({name: value for name, value in state.items() if name != _BEST})

    async def keep_best(self, node: Node, round: int, served: Tensors) -> None:
        """Save the model that this client has evaluated in a round (from 0). It ends with the last one saved."""
        self._duties.check_evaluation(round)
        personal = await self.outbox.local.personal(self._learner.at(round).aside(), await self.outbox.read(served))
        self._best = personal.clone()  # a user's own half may go on to train it in place
        await self._durable.keep(node, JournalEntry.PERSONAL_BEST, {"params": self._best})

    def read_best(self) -> None:
        """Take the model of `keep_best` from the journal, after a restart."""
        if (journal := self._durable.journal) is not None and (
            kept := journal.kept(JournalEntry.PERSONAL_BEST)
        ) is not None:
            self._best = as_tensor(kept["params"])

    async def newest(self, *, personal: bool) -> tuple[int, Tensor] | None:
        """The rounds and the model of an endless course that this client has last trained from, if it has got one.

        `personal`: make the client's own model from it, as at the end of a course.
        """
        if (asked := self._last_request) is None:
            return None
        down, local = self._strategy.down, self.outbox.local
        served = self._strategy.decoded(down.vector(asked.params))
        if down.sizes != self._served.sizes:
            if self._served.sizes != {MODEL: down.sizes.get(MODEL)}:
                own = local.own if isinstance(local, PersonalModelTraining) else None  # the server sends no model
                return None if own is None else (asked.round, own)
            served = down.split(served)[MODEL]
        if personal or len(served) != len(self.params):
            served = await local.personal(self._learner.at(asked.round).aside(), served)
        return asked.round, served

    def end_rounds(self, rounds: int) -> None:
        """Free the vectors of the first so many rounds, which are committed."""
        self.outbox.end_rounds(rounds)

    def close(self) -> None:
        """Stop all work for the server."""
        self.outbox.close()

    async def obey(self, peer: Peer) -> None:
        """Raise a P2pflError unless this peer is the server."""
        if self.elected is None:
            require_seat(peer, self.server)
        else:
            await self.elected.obey(peer)

    async def _admit_training(self, node: Node, round: int) -> None:
        """Raise a P2pflError unless the course has this training, and a script may get its model."""
        self._duties.check_training(round)
        await script_of(node).before_training(round)

    async def _model(self, round: int, sent: Tensors, peer: Peer | None) -> Tensors:
        return sent if self.elected is None else await self.elected.model(round, sent, peer)

    async def made_update(self, node: Node, round: int, params: Tensors, counted: int | None, salt: str = "") -> Update:
        """The update of a round in the clear, for a client that hides it; see Outbox.update.

        Raises TrainingDiverged if it is not finite, which no server can check.
        """
        update = await self._clear_update(node, round, params, counted, salt)
        if not update.abstains:
            await self.outbox.vector(update)
        return update

    async def _clear_update(
        self, node: Node, round: int, params: Tensors, counted: int | None, salt: str = ""
    ) -> Update:
        is_elected = self.elected is not None
        script = NO_SCRIPT if is_elected else script_of(node)
        return await self.outbox.update(
            node, round, params, counted=counted, is_elected=is_elected, salt=salt, script=script
        )

    async def update(self, node: Node, request: Train, peer: Peer | None = None) -> Update:
        """Answer the server, which is this very node if there is no `peer`."""
        params = await self._model(request.round, request.params, peer)
        update = await self._clear_update(node, request.round, params, request.counted)
        self._last_request = replace(request, params=params) if self._duties.endless else None
        if self.elected is None:
            return update
        if not self.elected.withholds:
            self.elected.note_sent(update)
            return update
        vector = await self.outbox.vector(update)
        return replace(update, params=self.elected.withhold(vector.numpy(), await self._learner.digest(vector)))

    @Train.handler
    async def train(self, request: Train, peer: Peer) -> Update:
        await self.obey(peer)
        await self._admit_training(peer.node, request.round)
        return await self.update(peer.node, request, peer)

    @Evaluate.handler
    async def evaluate(self, request: Evaluate, peer: Peer) -> Score:
        await self.obey(peer)
        self._duties.check_evaluation(request.round)
        return await self.outbox.score(request.round, request.params)

    @UpdateLate.handler
    def update_late(self, news: UpdateLate, peer: Peer) -> None:
        is_server = peer.seat == self.server if self.elected is None else self.elected.is_leader(peer)
        if is_server:
            peer.node.emit(RoundMissed(news.round, news.seconds))

    @Finish.handler
    async def finish(self, request: Finish, peer: Peer) -> Finished:
        """Save the result, then answer. The server may stop after that, and nobody else could send it again."""
        require_seat(peer, *(() if self.elected else (self.server,)))  # among peers, the committed state is the result
        if not self._over.is_set():
            if request.has_overflowed:
                peer.node.emit(ModelOverflowed(request.rounds))
            served = await self.outbox.read(request.params)
            result: RoleState = {_SERVED: served, "rounds": request.rounds}
            await self._durable.conclude(peer.node, request.rounds, result, lambda: self._end(served, request.rounds))
        return Finished()

    async def conclude(self, result: Finish) -> None:
        """End with a result that this node has derived itself, and saved."""
        self._end(await self.outbox.read(result.params), result.rounds)

    def _end(self, served: Tensor, rounds: int) -> None:
        self._final, self._rounds = served, rounds
        self._over.set()
