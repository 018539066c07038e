"""Runs a method on tables: asks all sites its questions, commits each round, and gives every node the result.

With a server, seat 0 adds and advances. Among peers, every site does so by itself, and all reach the same bytes. A lost
site is awaited, because going on without it would show its share as a difference.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

import msgspec

from p2pfl.data.site_table import SiteTable
from p2pfl.errors import (
    AggregationAborted,
    CourseError,
    LinkError,
    MethodFailed,
    RemoteProtocolError,
    RemoteUnready,
    require,
)
from p2pfl.journal.state import State
from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.waits.deadlines import change_by
from p2pfl.privacy.noise import source_of
from p2pfl.privacy.noisy_sums import SumNoise
from p2pfl.rounds.algorithm import Algorithm, SeatContext
from p2pfl.rounds.durable import RoundStore
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import Contributor, SumRouter, SumRules
from p2pfl.sums.exact.messages import ResultTaken, TakeResult, bulk, bytes_of
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.system.offload import offload
from p2pfl.tables.sums.events import QuestionAnswered, ResultKnown
from p2pfl.tables.sums.method import Question, TableMethod, TableSettings, UnmaskedAnswer
from p2pfl.tables.sums.noisy import BoundedMethod, NoisyAnswers, NoisyMethod
from p2pfl.text import one_line
from p2pfl.topology.graph import Topology

__all__ = ["TableNode", "table_algorithm"]

log = logging.getLogger("p2pfl.tables")

_TOPIC = "course"
_PEERS = "full"
_ROUND_BYTES = 4  # a question begins with the number of its round
_WORK = 64  # an answer takes as long as so many passes over the table
_RETRY_SECONDS = 0.5
_MAX_REASON = 1000  # characters


class TableNode(SumRouter):
    """The role of every seat. It answers if it has a table, and adds if it is the server or a peer."""

    def __init__(self, context: SeatContext, method: TableMethod, holders: Sequence[int]) -> None:
        """`holders`: the seats that have tables."""
        super().__init__()
        graph = context.topology.union
        self._seat, self._seats, self._holders = context.seat, range(graph.n), holders
        self._adders = self._seats if graph.family == _PEERS else range(1)
        self._settings: TableSettings = context.settings
        self._table, self._floors = context.table, context.floors or SiteMinimums()
        self._store, self._account, self._seed = RoundStore(context.journal), context.account, context.seed
        self.method = method
        self.watch: Callable[[Question, Total], None] = lambda question, total: None
        """Gets each sum that this node adds, for an audit."""
        self._round, self._question = 0, method.start()
        self.result = b""
        """The result of the method as a JSON object; empty until the end."""
        self.failure: CourseError | None = None  # the reason why the totals allow no result
        self.busy_seconds = 0.0
        """The time that this site has spent on its shares in sums."""
        self._answered = 0  # the round of the last question
        self._ended = asyncio.Event()
        self._through = {context.seat}  # the seats that have the result

    def state(self) -> State:
        """The next question, or the result."""
        question = msgspec.json.encode(self._question).decode()
        return {"round": self._round, "question": "" if self.result else question, "result": self.result.decode()}

    def resume(self, state: State) -> None:
        """Go on after a committed round."""
        self._round, self.result = int(state["round"]), str(state["result"]).encode()
        if self.result:
            self._ended.set()
        else:
            self._question = msgspec.json.decode(str(state["question"]), type=Question)

    async def run(self, node: Node) -> None:
        """Run the method to its end. Raises CourseError, and ConfigError if this site's table has changed."""
        others = [seat for seat in self._adders if seat != self._seat]
        askers = set[str]() if self.result else {peer.id for peer in await node.meet(others)}
        if self._table is not None:
            check = partial(self._check, node, askers)
            self.serve(node, _TOPIC, lambda peer: peer in askers or node.members.seat_of(peer) in others, check)
        if self._seat not in self._adders:
            with node.waiting("the questions of the server, and its result"):
                await self._ended.wait()
        elif not self.result:
            await self._add(node)
        if self.failure is None:
            node.emit(ResultKnown(self.result))
            node.emit(CourseEnded(self._round, "all sums are done"))
        if self._seat in self._adders:
            async with asyncio.TaskGroup() as group:
                for seat in self._seats:
                    group.create_task(self._conclude(node, seat))
        elif self.failure is not None:
            await asyncio.sleep(_RETRY_SECONDS)  # the server awaits this node's reply
        if self.failure is not None:
            raise self.failure

    # -- answering -------------------------------------------------------------------------------------------------

    def serve(
        self,
        node: Node,
        topic: str,
        may_ask: Callable[[str], bool],
        check: Callable[..., Awaitable[None]],
        admit: Callable[[bytes, SiteTable], Awaitable[None]] | None = None,
    ) -> Contributor:
        """Answer the questions of a topic from now on; see SumRules. This and `add` need no seats on the node.

        `admit` gets each sum's question before it is answered. It may wait, or raise CourseError.
        """
        table, method = self._table, self.method
        floors = replace(self._floors, needs_masks=self._floors.needs_masks or self._settings.privacy == "masked")
        assert table is not None, "only a site with a table answers"
        place = self._holders.index(self._seat)
        table = replace(table, place=place, min_rows=floors.min_rows, strict=floors.forbids_single_rows)
        size = _WORK * len(table) * len(table.columns)
        noisy = self._noisy_answers(node, table)

        async def answer(question: bytes) -> Summand:
            with self._answering(node, question) as content:
                if admit is not None:
                    await admit(content, table)
                began = time.monotonic()
                if noisy is not None:
                    share = await noisy.answer(contributor.history, content)
                else:
                    share = await offload(size, method.answer, content, table, contributor.history)
                self.busy_seconds += time.monotonic() - began
                return share

        async def tell(question: bytes) -> bytes:
            with self._answering(node, question) as content:
                return await offload(size, method.tell, content, table, floors.min_rows)

        rules = SumRules(may_ask, check, floors, None if noisy else table.units)
        contributor = Contributor(self._store.run, topic, node.transport.signer, rules, answer, tell)
        if self._store.journal is not None:
            contributor.remember_in(self._store.journal, table.digest())
        contributor.serve(node)
        return contributor

    def _noisy_answers(self, node: Node, table: SiteTable) -> NoisyAnswers | None:
        if not isinstance(self.method, NoisyMethod):
            return None
        assert self._account is not None, "a course with noise has budgets"
        source = source_of(self._account.plan.spec.deterministic_noise, self._seed, "sums", self._seat)
        return NoisyAnswers(self.method, table, self._account, self._store.journal, node.transport.signer, source)

    @contextmanager
    def _answering(self, node: Node, question: bytes) -> Iterator[bytes]:
        try:
            yield question[_ROUND_BYTES:]
        except msgspec.DecodeError as error:
            raise CourseError(f"the question is malformed: {error}") from error
        if self._seat not in self._adders and (round := int.from_bytes(question[:_ROUND_BYTES])) != self._answered:
            self._answered = round
            node.emit(QuestionAnswered(round))

    async def _check(self, node: Node, askers: set[str], sites: tuple[str, ...], masked: bool) -> None:
        """Refuse a sum that differs from the course, which the policy of this site has accepted.

        `askers`: the other nodes that add. Among peers these are all sites, so none can be replaced by a made-up one.
        """
        if masked != (self._settings.privacy == "masked"):
            raise AggregationAborted(f"course.privacy is {self._settings.privacy!r}, but this sum is not")
        with_rows = askers if self._adders[0] in self._holders else set()
        if len(sites) != len(self._holders) or node.id not in sites or askers.intersection(sites) != with_rows:
            raise AggregationAborted(f"this sum is not over all {len(self._holders)} sites of the course")

    # -- adding ----------------------------------------------------------------------------------------------------

    async def _add(self, node: Node) -> None:
        others = [seat for seat in self._holders if seat != self._seat]
        ids = dict(zip(others, (peer.id for peer in await node.meet(others)), strict=True)) | {self._seat: node.id}
        sites = {ids[seat]: _name(node, ids[seat], seat) for seat in self._holders}
        adder = SumAdder(node, self._store.run, _TOPIC, sites, masked=self._settings.privacy == "masked")
        await self.add(node, adder, sites)

    async def add(self, node: Node, adder: SumAdder, sites: dict[str, str]) -> None:
        """Ask until there is a `result` or a `failure`. `sites`: their names by id, in the order of the seats."""
        while not self.result:
            node.emit(RoundStarted(self._round + 1, len(sites)))
            following = await self._advanced(adder, sites, self._question)
            while isinstance(following, Question) and following.same_round:
                following = await self._advanced(adder, sites, following)
            self._round += 1
            if isinstance(following, Question) and self._round >= self._settings.rounds:
                following = CourseError(f"there is no result after {self._round} rounds; raise course.rounds")
            if isinstance(following, CourseError):
                self.failure = following
                break
            if isinstance(following, bytes):
                self.result = following
            else:
                self._question = following
            await self._store.commit(node, self._round, self.state(), {}, final=bool(self.result))
            node.emit(RoundEnded(self._round, len(sites) if len(self._adders) == 1 else 1))
        self._ended.set()

    async def _advanced(
        self, adder: SumAdder, names: dict[str, str], question: Question
    ) -> Question | bytes | CourseError:
        """The next question, the result, or the reason why there can be none."""
        asked = (self._round + 1).to_bytes(_ROUND_BYTES) + question.content
        total: Total | list[UnmaskedAnswer]
        if question.summed:
            total = await adder.total(asked, question.history)
            self.watch(question, total)
        else:
            notes = await adder.collect(asked)
            total = [UnmaskedAnswer(name, notes[site]) for site, name in names.items()]
        try:
            return await offload(_WORK * _WORK * len(question.content), self.method.advance, question.state, total)
        except CourseError as error:
            return error
        except Exception as error:  # the answers were checked as they arrived
            log.exception("%s has failed in round %d", self._settings.name, self._round + 1)
            failure = MethodFailed(  # all sites get this text, so it lacks that of the error, which may quote totals
                f"the code of {self._settings.name} has failed on the totals of round {self._round + 1} "
                f"({type(error).__name__}); please report this with the traceback in the log of the node that adds"
            )
            failure.__cause__ = error
            return failure

    # -- the end ---------------------------------------------------------------------------------------------------

    async def _conclude(self, node: Node, seat: int) -> None:
        """Tell a seat of the end, and stay until it has the result, or has been away for too long."""
        result = bulk(b"" if seat in self._adders else self.result)
        request = TakeResult(self._store.run, self._round, result, str(self.failure or ""))
        clock = asyncio.get_running_loop().time
        until = clock() + self._settings.rejoin_seconds
        with node.waiting(f"seat {seat}, until it has the result"):
            while seat not in self._through:
                node.want([seat])
                if (peer := node.at(seat)) is not None:
                    with suppress(LinkError, RemoteUnready):
                        await peer.ask(request)
                        return
                    until = clock() + self._settings.rejoin_seconds
                elif clock() >= until:
                    return
                await change_by(node, node.changes, clock() + _RETRY_SECONDS)

    @TakeResult.handler
    async def concluded(self, ask: TakeResult, peer: Peer) -> ResultTaken:
        seat = require_seat(peer, *self._adders)
        if ask.run != self._store.run:
            raise CourseError("this node takes part in another run")
        self._through.add(seat)
        if self._seat in self._adders:
            await self._ended.wait()
        elif ask.failure and not self._ended.is_set():
            self.failure = CourseError(f"the server has ended the course: {one_line(ask.failure[:_MAX_REASON])}")
            self._ended.set()
        elif not self._ended.is_set():
            result = bytes_of(ask.result)
            try:
                msgspec.json.decode(result, type=self.method.result)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise RemoteProtocolError(f"the result is malformed: {error}") from error
            self._round, self.result = min(max(1, ask.rounds), self._settings.rounds), result
            await self._store.conclude(peer.node, self._round, self.state(), self._ended.set)
        return ResultTaken()


def _name(node: Node, peer_id: str, seat: int) -> str:
    member = node.members.get(peer_id)
    return member.name if member is not None and member.name else f"seat {seat}"


def _learners(topology: Topology) -> Sequence[int]:
    return range(topology.family != _PEERS, topology.n)


def _needs(topology: Topology) -> str | None:
    return None if topology.family in ("star", _PEERS) else "all sites go into each sum; choose the family star or full"


def table_algorithm(
    name: str,
    settings: type[TableSettings],
    method: Callable[[SeatContext], TableMethod],
    noisy: Callable[[SeatContext], BoundedMethod] | None = None,
) -> Algorithm:
    """Declare a method on tables. `method` makes it for a seat, and `noisy` does in a course with [privacy]."""

    def holders(context: SeatContext) -> Sequence[int]:
        return algorithm.holders(context.topology.union, context.settings)

    def chosen(context: SeatContext) -> TableMethod:
        if context.privacy.plain:
            return method(context)
        assert noisy is not None, "the compatibility table has checked it"
        return NoisyMethod(noisy(context), SumNoise.of(context.privacy, len(holders(context))))

    def roles(context: SeatContext) -> tuple[object, ...]:
        return (TableNode(context, chosen(context), holders(context)),)

    def check(context: SeatContext) -> None:
        given: TableSettings = context.settings
        sites = len(holders(context))
        require(
            given.privacy == "plain" or sites >= FEWEST_MASKED,
            f"course.privacy is 'masked', which needs {FEWEST_MASKED} sites, but the course has {sites}; "
            "raise topology.n, or set course.privacy to 'plain', with which whoever adds sees each site's sums",
        )
        made = chosen(context)
        if context.table is not None:
            fix = " that meet data.where; correct or widen it" if context.data.where else "; give it more rows"
            require(
                context.table.units >= max(1, given.min_rows),
                f"course.min_rows is {given.min_rows}, but a site's table has only {context.table.units} "
                f"{'rows' if context.table.persons is None else 'persons'}{fix}, or run the course without this site",
            )
            made.check(context.table)

    modes = () if noisy is None else ("ldp", "ddp")
    algorithm = Algorithm(
        name, settings, (TableNode,), roles, _learners, "star", _needs, privacy=modes, check=check, of_tables=True
    )
    return algorithm
