"""A script's calls of `group.average` and `group.sum` in a course; see adder.py for the other side."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from fractions import Fraction
from typing import Any, TypeVar

import numpy as np

from p2pfl.app.topologies.adder import TOPIC, WEIGHT, sum_name
from p2pfl.app.topologies.meeting import ScriptWarning, keep_told
from p2pfl.app.topologies.messages import CallAnswered, CallOutcome, PlaceTold, PooledCall, ScriptPlace, ScriptStage
from p2pfl.app.topologies.record import digest_of
from p2pfl.app.topologies.seat import ScriptSeat
from p2pfl.errors import (
    ConfigError,
    CourseError,
    ImpossibleValue,
    InvalidTree,
    RemoteProtocolError,
    TooFewMembers,
    UserError,
    require,
)
from p2pfl.group.calls.comparison import CallsDiffer
from p2pfl.group.calls.identity import CallId, Position
from p2pfl.group.loop.noise import GroupNoise
from p2pfl.group.loop.program import SECOND_CALL, LastResult, TreeCall, copy_tree
from p2pfl.group.loop.recorder import NumberNames
from p2pfl.node.peer import Peer
from p2pfl.sums.exact.contributor import Contributor, SumRules
from p2pfl.sums.exact.messages import bytes_of
from p2pfl.sums.protocols.exact import Summand
from p2pfl.sums.trees.disclosures import DisclosureWatch
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import values_of
from p2pfl.sums.trees.numbers import converted
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.text import plain
from p2pfl.wire.message import Message

__all__ = ["CourseProgram"]

TreeT = TypeVar("TreeT")
_PROMISES = "sums.json"
_KEPT_PROMISES = 256  # a restart repeats only the calls before the loop, and those of one round


class CourseProgram:
    """The `MemberProgram` of a site with a seat."""

    resumes_former_loop = False

    def __init__(self, seat: ScriptSeat, noise: GroupNoise) -> None:
        self.seat = seat
        self.noise = noise
        self.disclosures = DisclosureWatch()
        self.last: LastResult | None = None
        self.results = seat.results.history
        self.names = NumberNames(seat.node)
        self.leader: str | None = None
        """The first site in the last pooled result."""
        self.left_after: int | None = None
        """The rounds after which the script has left its loop early, by `break` or by an error."""
        self._node = seat.node
        self._adder = seat.adder
        hosts = seat.floors.hosts
        self._told = PlaceTold(seat.home.facts.run, ScriptPlace(), all_sites=hosts.count if hosts else 0)
        self._is_calling = False
        self._unnamed: Counter[int] = Counter()  # the numbers of such calls, by round
        self._has_told_of_difference = False
        self._promises = seat.home.read(_PROMISES, dict[str, str]) or {}  # the sites of each sum that it has entered
        self._node.add(self)
        self.tell()
        seat.start(lambda: keep_told(self._node, self.letters))

    @property
    def step(self) -> int:
        return self.seat.results.step

    @property
    def place(self) -> ScriptPlace:
        return self._told.place

    def tell(self, **changes: Any) -> None:
        """Change what the node that adds knows about this script."""
        self._told = replace(self._told, **changes)
        self._adder.note_place(self._told, None)

    def move_to(self, place: ScriptPlace) -> None:
        """A script never goes back, since it would get old results. An algorithm may repeat the number of a round."""
        self.tell(place=max(place, self.place))

    def letters(self) -> list[tuple[Peer, Message]]:
        adder = self._adder.chosen()
        return [] if adder is None or adder == self._node.id else [(self._node.peer(adder), self._told)]

    def go_on(self) -> None:
        """The script has had no error, so it has left its loop on purpose."""
        if self.left_after is not None:
            self.seat.meeting.end_after(self.left_after)

    def warn(self, sentence: str) -> None:
        self._node.emit(ScriptWarning(sentence))

    @contextmanager
    def turn(self) -> Iterator[None]:
        if self._is_calling:
            raise UserError(SECOND_CALL)
        self._is_calling = True
        try:
            yield
        finally:
            self._is_calling = False

    async def call(self, asked: TreeCall[Any], read: Callable[[], FlatTree[TreeT]]) -> TreeT:
        operation = asked.operation
        if operation not in ("average", "sum"):
            raise ConfigError("group.start_from works only among peers; leave it to group.rounds, which shares weights")
        require(
            self.seat.course.shape.noise.plain,
            f"group.{operation} would get around the noise of [privacy]; leave the call out, or use RecordNoise",
        )
        self.go_on()
        with self.turn(), self._taking_place():
            if self.place.is_in_round:
                self._unnamed[self.place.round] += not asked.name
            form, addend = await copy_tree(read, asked.weight)
            addend = addend._replace(weight=await self.noise.before_call(operation, asked.tree, asked.weight))
            identity = CallId(operation, name=asked.name, position=Position(self.place.stage, self.place.round))
            curves = tuple(self.names.names_in(identity, form.layout).items())
            if self.seat.course.is_masked:
                self.disclosures.check_numbers(self._node, str(identity), form.layout, addend.content, addend.weight)
            try:
                call = PooledCall("sum" if operation == "sum" else "average", asked.name, _text(form), curves)
            except ImpossibleValue as error:
                raise InvalidTree(f"in this topology, {error}; train a model with group.rounds") from None
            outcome, is_counted = await self._result(call, addend)
        content, fractions = converted(np.frombuffer(outcome.content, np.uint8), outcome.call.layout, form.layout)
        self.last = LastResult(form.with_fractions(fractions), content, outcome.ids, is_counted, fractions)
        tree: TreeT = self.last.form.rebuilt(content)
        return tree

    async def mean_weight(self, weight: float) -> float:
        """The mean of the sites' weights in this round."""
        flat = FlatTree.of(float(weight))
        with self._taking_place():
            call = PooledCall("average", "the weights of round.average", _text(flat))
            outcome, _ = await self._result(call, TreeAddend(flat.content, 1.0))
        return flat.rebuilt(np.frombuffer(outcome.content, np.uint8))

    @contextmanager
    def _taking_place(self) -> Iterator[None]:
        """A call takes its place even if it fails, since the others have made theirs."""
        following = replace(self.place, calls=self.place.calls + 1)
        try:
            yield
        finally:
            self.tell(place=max(following, self.place), call=None)

    async def _result(self, call: PooledCall, addend: TreeAddend) -> tuple[CallOutcome, bool]:
        """Also returns whether it has this value."""
        place = self.place
        results = self.seat.results
        if (outcome := results.at(place, call)) is not None and outcome.call.widened == call.widened:
            if place.stage is ScriptStage.AFTER:
                self.warn(f"{call} returns its stored result from before the restart, ignoring the new values")
            return outcome, False
        outcome = await self._asked(call, addend)
        if outcome.unnamed_before is not None:
            if not self._has_told_of_difference:
                self._has_told_of_difference = True
                self._node.emit(CallsDiffer("others", str(call), place.round + 1))
            if outcome.unnamed_before != self._told.unnamed_before or not outcome.seats:
                return self._own_value(call, addend, f"{call} has no result, since the sites make other calls"), False
        if outcome.call.widened != call.widened:
            difference = call.layout.difference(outcome.call.layout) or f"they call {plain(str(outcome.call))}"
            if not place.is_in_round:
                raise InvalidTree(f"{call} differs from that of the others: {difference}; make the same calls")
            return self._substitute(call, addend, f"the others make another call ({difference})"), False
        if not outcome.seats:
            return self._substitute(call, addend, plain(outcome.failure)), False
        await results.keep(outcome)
        self.leader = outcome.ids[0]
        if self.seat.course.is_masked:
            self.disclosures.note_sites(self._node, digest_of(call.widened), outcome.ids)
        return outcome, self._node.id in outcome.ids

    def _substitute(self, call: PooledCall, addend: TreeAddend, failure: str) -> CallOutcome:
        """A metric without a result must not end a training."""
        place = self.place
        if not place.is_in_round:
            raise TooFewMembers(f"{call} has no result, since {failure}; start the missing nodes, and this one again")
        lack = f"{call} has no result in round {place.round + 1}, since {failure}"
        if (earlier := self.seat.results.latest(place, call)) is not None and earlier.call.widened == call.widened:
            self.warn(f"{lack}. The call returns the result of round {earlier.place.round + 1}")
            return earlier
        return self._own_value(call, addend, lack)

    def _own_value(self, call: PooledCall, addend: TreeAddend, lack: str) -> CallOutcome:
        self.warn(f"{lack}. The call returns this site's own value")
        return CallOutcome(self.place, call, ids=(self._node.id,), content=call.layout.joined(addend.content).tobytes())

    async def _asked(self, call: PooledCall, addend: TreeAddend) -> CallOutcome:
        seat, adder, place = self.seat, self._adder, self.place
        if addend.weight:
            self._contribute(call, addend)
        self.tell(call=call, adds=bool(addend.weight), unnamed_before=self._unnamed.get(place.round - 1))

        def is_answered() -> bool:
            return adder.answer is not None and adder.answer.place == place

        def is_deserted() -> bool:
            return seat.meeting.is_over and adder.chosen() is None

        with self._node.waiting(f"the result of {call}"):
            while not is_answered():
                await seat.until(lambda: is_answered() or is_deserted())
                await seat.until(lambda: is_answered() or not is_deserted(), seat.course.shape.settings.rejoin_seconds)
                if is_deserted() and not is_answered():
                    return CallOutcome(place, call, failure="the node that adds has left")
        assert adder.answer is not None, "see above"
        return adder.answer

    def _contribute(self, call: PooledCall, addend: TreeAddend) -> None:
        name = sum_name(self._told.run, self.place)

        async def promise(sites: tuple[str, ...], masked: bool) -> None:
            """Two sums over different sites would show their difference, also if a restart lies between them."""
            if masked:
                if self._promises.setdefault(name, digest_of(sites)) != digest_of(sites):
                    raise CourseError("this site has given that value to a sum of other sites")
                self._promises = dict([*self._promises.items()][-_KEPT_PROMISES:])
                await self.seat.home.write(_PROMISES, self._promises)

        async def answer(question: bytes) -> Summand:
            weight = Fraction(addend.weight)
            reals = {WEIGHT: [weight]}
            for number, (leaf, entries) in enumerate(call.layout.views(addend.content)):
                values = values_of(entries, leaf.dtype)
                if not np.isfinite(values).all():
                    raise CourseError("a pooled number is infinite")
                reals[str(number)] = [weight * Fraction(each) for each in values.tolist()]
            return Summand(reals=reals)

        floors = replace(self.seat.floors, terms=digest_of(call.widened) + "/all-sites" * bool(self._told.all_sites))
        rules = SumRules(lambda peer_id: peer_id == self._adder.chosen(), promise, floors)
        Contributor(name, TOPIC, self._node.transport.signer, rules, answer).serve(self._node)

    @CallAnswered.handler
    def answered(self, message: CallAnswered, peer: Peer) -> None:
        outcome = replace(message.outcome, content=bytes_of(message.content))
        if outcome.seats and (len(outcome.content), len(outcome.ids)) != (
            outcome.call.layout.nbytes,
            len(outcome.seats),
        ):
            raise RemoteProtocolError("the result of a call does not fit its pytree")
        may_add = peer.id == self.seat.home.facts.hub or not (self.seat.course.has_server or peer.seat is None)
        if may_add and outcome.place == self.place:
            self._adder.answer = outcome
            self._node.notify_change()


def _text(flat: FlatTree[Any]) -> str:
    return flat.layout.encoded.tobytes().decode()
