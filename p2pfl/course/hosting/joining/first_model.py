"""Gets the first model to sites that train with their own code, and from such a site to a hub that has none."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache

import msgspec
import numpy as np

from p2pfl.course.hosting.joining.given_buffers import with_checked_buffers
from p2pfl.course.hosting.joining.offers import CourseText, ask_hub, ask_member
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.pooled_statistics import DataOffers, offer_data
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun
from p2pfl.course.run_files import FIRST_LAYOUT
from p2pfl.errors import (
    ConfigError,
    CourseError,
    JournalError,
    LinkClosed,
    LinkError,
    RemoteError,
    RunReplaced,
    UserError,
)
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import ArrayLayout, Floats, Laid
from p2pfl.learn.first_model import FirstModel, check_layout
from p2pfl.learn.state_entries import StateEntry
from p2pfl.node.naming import has_label, seat_called
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.messages import MODEL
from p2pfl.sums.vectors import vector_hash
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Schema, Tensors, TensorSpec

__all__ = [
    "FetchLayout", "FetchWeights", "FirstModelServer", "FirstWeights", "ModelLayout", "fetch_layout", "fetch_weights",
    "first_from_last_round", "first_of_client", "first_of_contact", "has_first", "offer_model", "store_first",
    "stored_first", "stored_layout", "with_own_weights",
]  # fmt: skip


_ANSWER_SECONDS = 1.0  # for a refusal to reach the hub, before this node ends


@dataclass(frozen=True, slots=True)
class ModelLayout:
    """A FirstModel without its weights. `layout` is empty if the sender has no model to give."""

    layout: Laid = ()
    trainable: int = 0
    frozen: str = ""
    state: tuple[StateEntry, ...] = ()
    withheld: str = ""
    """The hash of the first weights, if they are not sent because each host must bring them."""
    meanings: dict[str, str] = field(default_factory=dict)
    normalising: tuple[str, ...] = ()

    @classmethod
    def of(cls, first: FirstModel, withheld: str = "") -> ModelLayout:
        """All of a first model but its weights."""
        return cls(
            first.layout, first.trainable, first.frozen, first.state, withheld, first.meanings, first.normalising
        )

    def with_weights(self, params: Floats) -> FirstModel:
        """The whole first model."""
        return FirstModel(self.layout, self.trainable, self.frozen, params, self.state, self.meanings, self.normalising)


class LayoutText(Message, reveals=Reveals.FIRST_MODEL):
    """The answer to FetchLayout: a ModelLayout as JSON, since the head of a message has no room for a long one."""

    json: bytes


class FetchLayout(Request[LayoutText], reveals=Reveals.NOTHING):
    """Send me the names and shapes of the model."""


class FirstWeights(Message, reveals=Reveals.FIRST_MODEL):
    """The answer to FetchWeights."""

    params: Tensors


class FetchWeights(Request[FirstWeights], reveals=Reveals.NOTHING):
    """Send me the weights with which the course begins."""


@dataclass(eq=False)
class FirstModelServer:
    """Sends the first model: on the hub to the nodes with a seat, and on a client to its hub."""

    first: Callable[[], FirstModel]
    """May raise UserError."""
    may_have: Callable[[str], bool]
    """Whether the peer with an id gets the model."""
    is_hub: bool = False
    """A hub tells every peer the layout, so that a site checks its model before it takes a seat."""
    withheld: str = ""
    """See ModelLayout."""
    refusal: UserError | None = None
    """Why it could not give a model when it was asked."""
    refused: Callable[[], object] = lambda: None
    """Called after the first such refusal."""

    @FetchLayout.handler
    async def layout(self, request: FetchLayout, peer: Peer) -> LayoutText:
        if not (self.is_hub or self.may_have(peer.id)):
            raise CourseError("this node does not send its model to you")
        try:
            first = await asyncio.to_thread(self.first)
        except UserError as error:
            self.refusal, is_first = error, self.refusal is None
            if is_first:
                self.refused()
            return LayoutText(msgspec.json.encode(ModelLayout()))
        return LayoutText(msgspec.json.encode(ModelLayout.of(first, self.withheld)))

    @FetchWeights.handler
    async def weights(self, request: FetchWeights, peer: Peer) -> FirstWeights:
        if self.withheld or not self.may_have(peer.id):
            raise CourseError("this node does not send its first weights to you")
        params = (await asyncio.to_thread(self.first)).params
        return FirstWeights(Tensors(_schema(len(params)), (params.data,)))


async def offer_model(policy: PolicyCheck, draft: CourseText, first: Callable[[], FirstModel] | None) -> CourseText:
    """Wait, with a seat, until the hub has completed its draft. It may ask this site for the first model meanwhile.

    `first`: gives the model of the site's own code, if it has one. Raises UserError if the hub has ended for lack of
    this model, which includes that the policy does not let it leave.
    """

    @cache
    def given() -> FirstModel:
        if first is None:
            raise ConfigError(
                "the hub has no model, and p2pfl client has none to give; name one in the course file, as model.name = "
                "'./task.py:Net'"
            )
        return with_checked_buffers(first(), policy)

    node, server = policy.node, FirstModelServer(given, lambda peer_id: peer_id == draft.hub and not done)
    done = not draft.lacks_description  # then the hub builds the model for these data
    if not done and not any(isinstance(role, FirstModelServer) for role in node.roles):
        node.add(server)
    try:
        with policy.sent.written_to(policy.options.runs, is_shared=True):  # the run has no folder yet
            async with asyncio.timeout(None) as limit:  # an offer outlasts the end of its hub
                clock = asyncio.get_running_loop().time
                server.refused = lambda: None if done else limit.reschedule(clock() + _ANSWER_SECONDS)
                return await offer_data(node, draft, None)
    except TimeoutError, LinkClosed, RemoteError, RunReplaced:
        if server.refusal is not None:
            raise server.refusal from None
        raise
    finally:
        done = True
        given.cache_clear()  # the role stays, and would keep a whole model


async def first_of_client(
    node: Node, collected: DataOffers, named: Callable[[], FirstModel | None], say: Callable[[str], None]
) -> FirstModel | None:
    """Wait, as the hub, for the first seat that trains. None if the node there describes its data.

    Otherwise it has its own code, and the model is the one that `named` builds, or else that of the node.
    """
    drafts = collected.drafts
    # Chosen once, as the sites do: only the one that was first when the loop began has compared its weights.
    seat = next((each for each in drafts.holders if each not in node.dismissed.values()), drafts.holders[0])
    with node.waiting("the first site, which describes its data or brings the model"):
        while drafts.course.lacks_description:
            if seat not in collected.offers:
                await node.change()
                continue
            if (first := await asyncio.to_thread(named)) is not None:
                return first
            client = node.peer(collected.offers.pop(seat).peer)
            with suppress(LinkError):  # it offers again over its next link
                first = await fetch_weights(client, await fetch_layout(client, is_hub=False), is_hub=False)
                say(f"The initial weights come from {_site_in(seat, node)}.")
                return first
    return None


def _site_in(seat: int, node: Node) -> str:
    """Words for the node in the first seat that trains, such as "site north"."""
    if not has_label(seat, node.members):
        return "the first site"
    name = seat_called(seat, node.members)
    return name if name.startswith("site") else f"site {name}"


async def first_of_contact(
    node: Node, course: CourseText, check: Callable[[ModelLayout], Awaitable[None]]
) -> FirstModel:
    """Fetch the first model of an open course from any of its nodes. Raises CourseError.

    `check`: may refuse the layout, before the weights are fetched.
    """

    async def fetch(peer: Peer) -> FirstModel:
        await check(told := await fetch_layout(peer, is_hub=False))
        first = await fetch_weights(peer, told, is_hub=False)
        if await asyncio.to_thread(vector_hash, first.params) == course.first:
            return first
        signed = f"the first weights of {peer.label} are not those that the course's author has signed"
        raise CourseError(f"{signed}; name another node with --peers")

    return await ask_member(node, course.run, fetch)


async def fetch_layout(peer: Peer, *, is_hub: bool) -> ModelLayout:
    """Ask a node for the layout of its first model. Raises CourseError if it has none, or an impossible one.

    A hub is asked again after its restart; for a client, this raises LinkError.
    """
    node, who = peer.node, peer.label
    try:
        answer = await _ask(peer, FetchLayout(), is_hub=is_hub)
        told = msgspec.json.decode(answer.json, type=ModelLayout)
    except (RemoteError, msgspec.DecodeError) as error:
        raise CourseError(f"{who} does not send its model, which own code needs here: {error}") from error
    if not told.layout:
        raise CourseError(
            f"{who} has given no model, and its output says why; for p2pfl client, name one in the course file, as "
            "model.name = './task.py:Net'"
        )
    try:
        check_layout(told.layout, told.trainable)
        node.agree(_schema(ArrayLayout(told.layout).numel))
    except ConfigError as error:
        raise CourseError(f"the model of {who} cannot be used: {error}") from error
    return told


async def fetch_weights(peer: Peer, told: ModelLayout, *, is_hub: bool) -> FirstModel:
    """Ask a node for the first weights of the layout that it has told. Raises CourseError and ConfigError."""
    if told.withheld:
        raise ConfigError(
            "model.start names weights that each host must bring, which your own code cannot; ask the hub for a "
            "course without it, or let p2pfl train, with p2pfl join"
        )
    layout = ArrayLayout(told.layout)
    tensors = (await _ask(peer, FetchWeights(), is_hub=is_hub)).params
    if tensors.schema == _schema(layout.numel):
        params = np.frombuffer(tensors[MODEL], "<f4")
        if await asyncio.to_thread(lambda: np.isfinite((params.min(), params.max())).all()):
            return told.with_weights(params)
    raise CourseError(f"the first weights of {peer.label} are not finite, or do not fit their layout")


async def with_own_weights(told: ModelLayout, own: Callable[[], FirstModel] | None) -> FirstModel | None:
    """The course's model with this site's own weights, for roles that never read them. None if it has none."""
    if own is None:
        return None
    first = await asyncio.to_thread(own)
    return told.with_weights(first.params) if first.layout == told.layout else None


async def store_first(journal: Journal, first: FirstModel) -> None:
    """Store the first model of a run. Both files have its layout, in case one is damaged. Raises JournalError."""
    layout = msgspec.json.encode(ModelLayout.of(first)).decode()
    await journal.keep(JournalEntry.FIRST_WEIGHTS, {"params": first.params, "layout": layout})
    await journal.keep(FIRST_LAYOUT, {"layout": layout})


def has_first(before: StoredRun | OpenRun | None) -> bool:
    """Whether a run has stored its first model, so that its roles run without a module."""
    return before is not None and before.journal.kept(FIRST_LAYOUT) is not None


def stored_layout(journal: Journal) -> ModelLayout | None:
    """The layout of the first model that a run has stored, if any."""
    told = journal.kept(FIRST_LAYOUT) or journal.kept(JournalEntry.FIRST_WEIGHTS) or {}
    return None if "layout" not in told else msgspec.json.decode(str(told["layout"]), type=ModelLayout)


def stored_first(before: StoredRun | None) -> FirstModel | None:
    """The first model that a run has stored, if any."""
    told = None if before is None else stored_layout(before.journal)
    if before is None or told is None or (weights := before.journal.kept(JournalEntry.FIRST_WEIGHTS)) is None:
        return None
    return told.with_weights(np.asarray(weights["params"]))


def first_from_last_round(before: StoredRun) -> FirstModel | None:
    """A server's stand-in for lost first weights; None if its run has got no model yet. Raises JournalError."""
    told = stored_layout(before.journal)
    last = before.journal.last()
    if told is None and last is None:
        return None
    params = np.asarray(() if last is None else last.state.get("params", ()), np.float32)
    if told is None or params.size != ArrayLayout(told.layout).numel:
        raise JournalError(
            f"{before.path}/kept-{JournalEntry.FIRST_WEIGHTS}.safetensors is missing or damaged, and no site can give "
            "the first model again; restore the file from a backup, or begin a new run"
        )
    return told.with_weights(params)


async def _ask[AnswerT: Message](peer: Peer, request: Request[AnswerT], *, is_hub: bool) -> AnswerT:
    return await (ask_hub(peer.node, peer.id, request) if is_hub else peer.ask(request))


def _schema(numel: int) -> Schema:
    return (TensorSpec(MODEL, "f32", (numel,)),)
