"""Offers a course to other nodes, and gets one from them. Any node may pass a course on, but none can change it."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import field, replace
from functools import partial
from typing import Any

import msgspec
import orjson

from p2pfl.consensus.founding import Founding
from p2pfl.course.hosting.joining.resume import StoredRun, begun
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.hosting.node_process.site_access import access_of, appoint_managers
from p2pfl.course.identity import agreed_settings, check_names
from p2pfl.course.policy.search import AnnouncedTrial
from p2pfl.course.policy.terms import Terms
from p2pfl.course.runs.run_folder import finished_trials
from p2pfl.course.shape import CourseShape
from p2pfl.crypto.signing import Signer
from p2pfl.data.schema import DataSchema
from p2pfl.errors import (
    ConfigError,
    CourseError,
    LinkClosed,
    LinkError,
    RemoteError,
    RemoteUnready,
    RunReplaced,
    require,
)  # fmt: skip
from p2pfl.formats.courses import signed_course
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import Laid
from p2pfl.learn.state_entries import StateEntry
from p2pfl.node.credentials.records import Verify
from p2pfl.node.naming import called
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = [
    "CourseServer", "CourseText", "FetchCourse", "FetchDraft", "ask_hub", "ask_member", "checked_tables", "contacts",
    "fetch_course", "fetch_from_hub", "fetch_offer", "later_state", "readable", "store_course", "stored_text",
]  # fmt: skip


_HEAD_START_SECONDS = 3.0  # for the peers that the user has named, before others may offer the run that was begun
_ANY = ("any site",)  # in place of addresses, for a node that finds its peers itself


class CourseText(Message, reveals=Reveals.COURSE):
    """A course file as JSON, with its hash and its run."""

    text: str
    hash: str
    """That of the course when the run began. It only names the run's course; compare courses by their settings."""
    registrar: str  # the name that `hub` has on the wire
    run: str  # the name of this run, as one course may be run many times
    layout: Laid = ()
    """Name, shape and strides of each parameter in the model's vector, for clients without torch. Empty if the course
    needs torch, because its clients do more than train the model that they receive."""
    frozen: str = ""
    """A digest of the model's frozen parameters. They are not sent, so all hosts must have the same."""
    shape: str = ""
    """A digest of the layout of the model's vector, which depends on the data. Empty if every node has its own
    model."""
    columns: list[str] = field(default_factory=list)
    """The names of the data's columns, if they have names."""
    classes: list[str] = field(default_factory=list)
    """The names of the classes, in the order of their numbers."""
    data: DataSchema | None = None
    """The rest of the description of the data, for hosts without data. None in a first draft, and where
    every host has columns of its own."""
    draft: bool = False
    """Whether the course is incomplete; see `lacks_description` and `lacks_statistics`."""
    signature: str = ""
    """The hub's signature of all other fields, so that any node can pass the course on. Empty where ids
    prove nothing."""
    state: tuple[StateEntry, ...] = ()
    """The model's state dict, for clients that load a whole one. Empty if it has just the arrays of `layout`, in that
    order."""
    first: str = ""
    """The hash of the first weights, in an open course among peers. There a newcomer gets them from any node."""
    public: str = ""
    """A digest of the examples of data.public."""
    trial: AnnouncedTrial | None = None
    """The search of which this run is a trial, if any."""
    only_classes: bool = field(default=False, repr=False, kw_only=True)
    """Whether the sites complete this draft by their classes alone, without a sum."""
    meanings: dict[str, str] = field(default_factory=dict, repr=False, kw_only=True)
    """Digests of the model's labels, vocabulary and adapters, for the clients that use `layout`."""

    @property
    def hub(self) -> str:
        """The peer id of the node that began the run."""
        return self.registrar

    @property
    def terms(self) -> Terms:
        """The typed view of the text, unchecked. It is empty if that is no JSON, which `checked_tables` reports."""
        try:
            return Terms(signed_course(orjson.loads(self.text)))
        except orjson.JSONDecodeError:
            return Terms({})

    @property
    def lacks_description(self) -> bool:
        """Whether the hub waits for a client to describe its data, or to bring the model."""
        return self.draft and self.data is None

    @property
    def lacks_statistics(self) -> bool:
        """Whether the sites are still preparing their data together."""
        return self.draft and self.data is not None

    def continues(self, draft: CourseText) -> bool:
        """Whether this is the course and the run of that draft. Raises CourseError."""
        is_named_alike = (self.run, self.hash) == (draft.run, draft.hash)
        return is_named_alike and self.has_settings_of(checked_tables(draft))

    def has_settings_of(self, accepted: Mapping[str, Any]) -> bool:
        """Whether this course has all settings of the one that a site has accepted. Raises CourseError."""
        with readable():
            return agreed_settings(accepted).items() <= agreed_settings(checked_tables(self)).items()

    def describing(self, kind: DataSchema) -> CourseText:
        """The same course with this description of the data."""
        rest = replace(kind, features=(), classes=())
        return replace(self, columns=list(kind.features), classes=list(kind.classes), data=rest)

    def signed(self, signer: Signer | None) -> CourseText:
        """The same course, signed if `signer` belongs to its hub."""
        if signer is None or signer.peer_id != self.hub:
            return self
        return replace(self, signature=signer.sign(self._content))

    def is_genuine(self, verify: Verify) -> bool:
        """Whether the hub has signed exactly this course."""
        return verify(self.hub, self._content, self.signature)

    @property
    def _content(self) -> bytes:
        """The signed bytes. Empty fields are left out, so that a later version can add some."""
        fields = msgspec.to_builtins(replace(self, signature=""))
        fields["data"] = {name: value for name, value in (fields["data"] or {}).items() if value}
        for name in ("inputs", "class_values", "column_order"):  # only the hub uses these, or they only cause refusals
            fields["data"].pop(name, None)
        given = {name: value for name, value in fields.items() if value}
        return b"p2pfl course v1\0" + msgspec.json.encode(given, order="sorted")

    @property
    def kind(self) -> DataSchema:
        """The complete description of the data, as far as it is known."""
        return replace(self.data or DataSchema(), features=tuple(self.columns), classes=tuple(self.classes))


class FetchCourse(Request[CourseText], reveals=Reveals.NOTHING, task="send the course"):
    """Send me the course."""


class FetchDraft(Request[CourseText], reveals=Reveals.NOTHING):
    """Send me the draft of the course, as far as it is known without any data."""


class CourseServer:
    """Sends the course to nodes that ask for it."""

    def __init__(self, course: CourseText) -> None:
        self.course = course

    @FetchCourse.handler
    async def fetch(self, request: FetchCourse, peer: Peer) -> CourseText:
        return self.course


async def fetch_offer(
    node: Node,
    options: ProcessOptions,
    say: Callable[[str], None],
    left: StoredRun | None,
    *,
    flower: bool = False,
    chosen: bool = False,
    is_wanted: Callable[[str], bool] = lambda run: True,
) -> CourseText:
    """Wait until a peer offers a course, of a run that `is_wanted`. `left`: this node's unfinished run.

    The course must suit this node's invitation, unless the user has `chosen` it by its file, or it is that of `left`.
    The offer of a run that this node has begun only shows that the run goes on. Raises CourseError. Raises
    ConfigError if the course is a whole Flower app and `flower` is not set, or the other way round.
    """
    known, drafts = None if left is None else (left.mark.run, left.mark.course), not flower
    search = options.search if isinstance(options, SiteOptions) else ""
    require(not (flower and search), "--search is given, but a Flower app has no trials; omit it")
    trials = [mark for _, mark in finished_trials(options.runs, search, node.id)]
    ended = "--search names a search whose last trial this site has finished; omit it to join another course"
    require(not any(mark.is_last_trial for mark in trials), ended)
    accepted = known if left is not None and (left.mark.grant or stored_text(left.journal)) else None

    def check(course: CourseText, sender: str = "") -> None:
        if not chosen and (course.run, course.hash) != accepted and (access := access_of(node)) is not None:
            access.check(course.hub, course.run, sender)

    over = [mark.run for mark in trials]  # a slower hub may still offer them
    named = _ANY if options.discover or node.relay.doors else options.peers
    offered = await fetch_course(
        node, say, named, known, drafts=drafts, is_wanted=lambda run: run not in over and is_wanted(run), check=check
    )
    if offered.terms.is_flower_app != flower:
        raise ConfigError(
            "the hub runs a course of p2pfl, not a whole Flower app; join with p2pfl join, or p2pfl client --flower"
            if flower
            else "the hub runs a Flower app; get its folder, and join with p2pfl flower join INVITATION APP"
        )
    course = await _trusted(node, offered, begun(options, node.id, run=offered.run), drafts=drafts)
    check(course)
    appoint_managers(node, course.hub, course.text, course.run)
    return course


def _awaited_words(*, is_named: bool, has_begun: bool) -> str:
    """The words for the wait for a course. A newcomer gets here by leaving the script out of the command."""
    awaited = "a peer that has the course"
    if not is_named:
        return awaited
    if has_begun:
        return f"{awaited}; if the run has not finished, name a running host in --peers"
    return "a host that has begun a run; to begin one here, add your script (SCRIPT.py before --peers) or --course FILE"


async def fetch_course(
    node: Node,
    say: Callable[[str], None],
    named: Collection[str] | None = None,
    begun: tuple[str, str] | None = None,
    *,
    drafts: bool = False,
    is_wanted: Callable[[str], bool] = lambda run: True,
    check: Callable[[CourseText, str], None] = lambda course, sender: None,
) -> CourseText:
    """Ask the linked peers for the course until one sends it. `say` prints a line if a peer does not.

    `drafts`: also accept the draft of a course whose hub waits for a description of data. A draft that has the outline
    of the data is always accepted. `is_wanted`: gets the name of an offered run, which is passed over if not.

    Only peers at the addresses `named` may choose the course, by default those at all addresses that the node was
    given. Any peer may send the course of the run that this host has `begun`, given by its name and the hash of its
    course. `check` raises CourseError for an unfit course. That error is passed on once all `named` have sent one.
    Raises ConfigError if all `named` are this node itself.
    """
    refusals: dict[str, str] = {}  # the last one of each peer, which is printed once
    unfit: set[str] = set()
    clock = asyncio.get_running_loop().time
    others_at = clock() + _HEAD_START_SECONDS
    with node.waiting(_awaited_words(is_named=named is not _ANY, has_begun=begun is not None)):
        while True:
            looked = node.changes
            is_alone = bool(named) and begun is None and node.dialler.own.issuperset(named or ())
            require(not is_alone, "--peers names only this node itself; name another one, or give --course to begin")
            chosen = {peer for address, peer in node.dialler.answered.items() if named is None or address in named}
            chosen |= {peer.id for peer in node.peers if named is _ANY}
            chosen |= _candidates(node)
            early = begun is not None and clock() < others_at
            for peer in sorted(node.peers, key=lambda peer: peer.id not in chosen):
                if peer.id not in chosen and (begun is None or early):
                    continue
                try:
                    course = await _asked(peer, drafts=drafts)
                    if is_wanted(course.run) and (peer.id in chosen or begun == (course.run, course.hash)):
                        check(course, peer.id)
                        return course
                except (RemoteError, LinkError, CourseError) as error:
                    if isinstance(error, CourseError):
                        unfit.add(peer.id)
                        if all(node.dialler.answered.get(address) in unfit for address in named or ()):
                            raise
                    if (refusal := _refusal(peer, error)) != refusals.get(peer.id):
                        refusals[peer.id] = refusal
                        say(refusal)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(others_at if early else None):
                    await node.change(looked)


def _candidates(node: Node) -> frozenset[str]:
    """The hosts that can win this node's vote for a founder without answering at an address."""
    return next((role.hosts.ids for role in node.roles if isinstance(role, Founding)), frozenset())


def _refusal(peer: Peer, error: Exception) -> str:
    name = called(peer.id, peer.node.members) or "a peer"
    if isinstance(error, RemoteUnready):
        return f"{name} is still starting; this node asks it for the course again"
    return f"{name} cannot send the course: {error}; this node keeps asking its peers"


async def _asked(peer: Peer, *, drafts: bool) -> CourseText:
    try:
        return await peer.ask(FetchCourse())
    except RemoteUnready as unready:
        if drafts:
            with suppress(RemoteError):
                return await peer.ask(FetchDraft())
        raise unready from None


async def _trusted(node: Node, offered: CourseText, before: StoredRun | None, *, drafts: bool) -> CourseText:
    if before is None:
        return await _vouched(node, offered, offered.hub, drafts=drafts)
    stored = stored_text(before.journal)
    if stored is not None and stored.hash == offered.hash:
        return stored
    is_named_alike = offered.hash == before.mark.course
    if is_named_alike and before.course and not offered.has_settings_of(before.course):
        raise CourseError(f"the hub offers the run of {before.path} with other settings; to join it anew, add --fresh")
    grant = before.mark.grant  # none in a run without a hub, or with unsigned seats
    if grant is None and (not is_named_alike or Terms(before.course).is_hubless):
        return await _vouched(node, offered, offered.hub, drafts=drafts)
    if grant is None:
        return replace(offered, draft=False)
    return await _vouched(node, offered, grant.registrar, drafts=drafts)


async def _vouched(node: Node, offered: CourseText, hub: str, *, drafts: bool = False) -> CourseText:
    """The offered course if the node with the id `hub` has signed it; otherwise the course that the hub itself sends.

    Raises CourseError.
    """
    signer = node.transport.signer
    if offered.hub == hub and (signer is None or offered.is_genuine(signer.verifies)):
        return offered
    if offered.terms.is_hubless:  # its author may be gone
        raise CourseError("the peer's course lacks the signature of its author; name another node with --peers")
    course = await fetch_from_hub(node, hub, drafts=drafts)
    if course.hub != hub:
        raise CourseError(f"{node.peer(hub).label} is not the hub of its course; name the hub's address with --peers")
    return course


async def later_state(node: Node, draft: CourseText, course: CourseText) -> CourseText:
    """The course, if the hub vouches for it as a later state of its draft. Raises RunReplaced."""
    if course.run == draft.run:
        course = await _vouched(node, course, draft.hub)
    if not course.continues(draft):
        raise RunReplaced("the hub has begun another run")
    return course


async def ask_hub[AnswerT: Message](node: Node, hub: str, request: Request[AnswerT]) -> AnswerT:
    """Ask the node with the id `hub`, and again after its restart. Raises LinkClosed if it says goodbye."""
    return await _answer_of(node, hub, lambda peer: peer.ask(request))


async def ask_member[FoundT](node: Node, run: str, ask: Callable[[Peer], Awaitable[FoundT]]) -> FoundT:
    """Ask the nodes of a run until one answers, beginning with those that the user has named."""
    with node.waiting("a link to a node of the course"):
        while True:
            looked = node.changes
            for peer in contacts(node, run):
                with suppress(LinkError, RemoteUnready):
                    return await ask(peer)
            await node.change(looked)


async def fetch_from_hub(node: Node, hub: str, *, drafts: bool = False) -> CourseText:
    """Ask the hub for the course, or for its draft; see `ask_hub`."""
    return await _answer_of(node, hub, partial(_asked, drafts=drafts))


async def _answer_of[AnswerT: Message](node: Node, hub: str, ask: Callable[[Peer], Awaitable[AnswerT]]) -> AnswerT:
    while True:
        with node.waiting(f"a link to {hub[:10]}, which began this run and gives the seats"):
            while not node.peer(hub).connected:
                if (member := node.members.get(hub)) is not None:
                    node.dialler.want_peer(member)  # only this id counts; any node can claim the seat
                await node.change()
        looked = node.changes
        try:
            return await ask(node.peer(hub))
        except LinkClosed:
            raise
        except LinkError:
            continue  # asking twice is safe: a node gets the same seat again
        except RemoteUnready:
            await node.change(looked)  # it announces its seat as soon as it can give seats to others


def contacts(node: Node, run: str) -> list[Peer]:
    """The linked nodes of a run, beginning with those that the user has named."""
    named = node.dialler.answered.values()
    seated = (peer for peer in node.peers if (member := node.members.get(peer.id)) and member.run == run)
    return sorted(seated, key=lambda peer: peer.id not in named)


def stored_text(journal: Journal) -> CourseText | None:
    """The course that this node has accepted for a run; None if it has not stored one."""
    joined = journal.kept(JournalEntry.JOINED)
    return None if joined is None else msgspec.json.decode(str(joined["course"]), type=CourseText)


async def store_course(journal: Journal, course: CourseText) -> None:
    """Store the course that this node has accepted. Raises JournalError."""
    await journal.keep(JournalEntry.JOINED, {"course": msgspec.json.encode(course).decode()})


@contextmanager
def readable() -> Iterator[None]:
    """Raise CourseError if the block fails on tables that no course file can have."""
    try:
        yield
    except (orjson.JSONDecodeError, msgspec.ValidationError, AttributeError, KeyError, TypeError) as error:
        raise CourseError(f"the peer's course cannot be read: {error}; install the same p2pfl on both hosts") from error


def checked_tables(course: CourseText) -> dict[str, Any]:
    """The course as nested tables, after checking its names. Raises CourseError."""
    with readable():
        tables = signed_course(msgspec.convert(orjson.loads(course.text), dict[str, Any]))
        agreed_settings(tables)  # fails on tables that cannot be compared
        shape = CourseShape(tables)
        check_names(course.run, shape.algorithm)
        if shape.topology_file and not shape.topology_text:  # a later reader would open that file
            raise CourseError(
                "the peer's course names a topology file without its text; install the same p2pfl on both hosts"
            )
    return tables
