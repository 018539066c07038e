"""The results that one process has been given, and what follows from them for its next call. There is no I/O here.

A call ends with a result that the group has committed since the member's last one. An older result is *stored*. The
member gets it only if its value cannot be added, or if the leader says that the others have passed this call.
"""

from dataclasses import replace
from typing import NamedTuple

from p2pfl.errors import InvalidTree, P2pflError, RoundsAbandoned, SumLost, TooFewMembers, UserError
from p2pfl.formats.loop_terms import statistics_as_begun
from p2pfl.modules.meanings import meanings_difference
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.given_models import GivenModels
from p2pfl.peer_protocol.calls.identity import MEAN_PLACE, CallId, Position
from p2pfl.peer_protocol.calls.results import GroupState, LoopEnd, LoopTerms, StepResult
from p2pfl.peer_protocol.calls.step_messages import Phase, Shortage
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.trees.numbers import widened

__all__ = [
    "SHORTAGE_WORDS", "CallHistory", "CallMissed", "CallSkipped", "MeanPassed", "Outcome", "abandoned",
    "abandoned_as_quiet",
]  # fmt: skip

Outcome = StepResult | P2pflError


class CallSkipped(P2pflError):
    """A call of a round ends without a result; see quiet.py."""


class CallMissed(CallSkipped):
    """The same for a call whose round is not counted, or whose result the group no longer has."""


class _ShortageWords(NamedTuple):
    cause: str
    cure: str


SHORTAGE_WORDS: dict[Shortage, _ShortageWords] = {
    "left": _ShortageWords(
        "the others have left the group or this part of the program", "start all again with their folders"
    ),
    "weights": _ShortageWords(
        "too many pass weight=0, or have spent their privacy budget",
        "start all again, with more sites that have a weight and a budget",
    ),
    "policies": _ShortageWords(
        "the policies of the rest ask for a larger sum", "start all again with their folders, or add a site"
    ),
    "consent": _ShortageWords(
        "a site has left or does not make this call, and no sum is allowed without it",
        "start all again with their folders, and with the same calls",
    ),
    "folder": _ShortageWords(
        "a missing site has no folder, so it cannot return as itself, and no sum is allowed without it",
        "begin a new run in which each site has folder= or may_be_left_out=True",
    ),
}


class MeanPassed(SumLost):
    """The others have cancelled the mean of this round, and no sum of it was lost."""


class CallHistory:
    """Decides which result a call gets, and whether its value may be added."""

    def __init__(self, run: str, *, is_masked: bool = True) -> None:
        """`run`: the words for the run in an error, with its folder."""
        self.step = 0
        """The step number of the last result."""
        self.entered = 0
        """The version of the newest result when the process entered the group."""
        self.shortage: Shortage | None = None
        """The reason why too few members are left in the present loop, if they are."""
        self.is_mean_lost = False
        """Whether the mean of the present round is lost."""
        self.ended_at = 0
        """The version at which the program has come to its end before a restart; 0 if it has not."""
        self.calls_since_result = 0
        """Outside of rounds, with the open one. After a call that has failed, the member may be ahead."""
        self.is_endless = False
        """Whether the program's latest loop has no count."""
        self.skipped: Position | None = None
        """The position of the last call that the leader has had this member skip, until it gets a mean."""
        self.has_other_model = False
        self.models = GivenModels()
        self._run = run
        self._is_masked = is_masked
        self._rounds = 0  # that have led to the common state in this member's model
        self._outdated_finish: LoopEnd | None = None  # an earlier end of the loop, beyond which this program goes on
        self._is_round_void = False
        self._of_own_round: dict[tuple[str, int], StepResult] = {}  # by key and round; the state keeps only the latest
        self._last = 0  # the version of the last result
        self._given: dict[str, int] = {}  # the same, by key; 0 once the program has gone back before it
        self._has_had_mean = False
        self._has_state = False  # whether the program has got the group's model by a start, or has added a value

    # -- the loop ----------------------------------------------------------------------------------------------------

    def begin_loop(self, outdated_finish: LoopEnd | None) -> None:
        self._outdated_finish = outdated_finish
        self.shortage = None
        self.skipped = None

    def is_deferred(self, position: Position) -> bool:
        """Whether this member has skipped the mean of the round with that position."""
        return self.skipped == replace(position, place=MEAN_PLACE)

    def waits_for_ever(self, call: GroupCall, state: GroupState) -> bool:
        """Whether a call is part of an endless loop that nobody has finished, so that no lack of sites ends it."""
        if not (self.is_endless and call.id.position.is_in_loop) or call.id.operation == "finish":
            return False
        common = state.common(call.id.position.stage)
        return common is None or self.finish_of(common) is None

    def begin_round(self) -> None:
        self.is_mean_lost = False
        self._is_round_void = False

    def note_model(self, rounds: int) -> None:
        """Record that the member's model builds on so many rounds."""
        self._rounds = rounds

    def lose_mean(self) -> None:
        self.is_mean_lost = True

    def void_round(self) -> None:
        """Record that the mean of the round before is lost. The group is still there, so no call of this one counts."""
        self._is_round_void = True

    def abandon_loop(self, shortage: Shortage) -> None:
        self.shortage = shortage

    def keep_own_round(self, state: GroupState, position: Position) -> None:
        """Keep the results that the member's calls need if it is late. With overlap, it trains a round ahead."""
        results = [*self._of_own_round.values(), *state.results.values()] if position.is_in_loop else []
        self._of_own_round = {
            (each.call.key, each.call.position.round): each
            for each in results
            if each.loop is None and each.call.position.round - position.round in (0, 1)
        }

    # -- the status --------------------------------------------------------------------------------------------------

    def follows(self, state: GroupState) -> bool:
        """See CallStatus."""
        return self.entered < self._last == state.newest_version

    def is_unseen(self, call: CallId, state: GroupState) -> bool:
        """See CallStatus."""
        result = state.results.get(call.key)
        if result is None or call.operation not in ("average", "sum"):
            return False
        is_of_its_round = result.call.position.round == call.position.round
        return is_of_its_round and self._given.get(call.key) != result.version

    def is_lost_for_good(self, call: CallId, state: GroupState) -> bool:
        """Whether the sum of this call was lost, and the program had gone on to its end without it before a restart."""
        return self.ended_at == state.version and any(each.call == call for each in state.lost)

    def phase(self, call: GroupCall, state: GroupState) -> Phase:
        """The phase of an open call."""
        if call.is_withdrawn:
            return "withdrawn"
        if call.is_watching:
            return "watching"
        is_behind = call.id.is_sum and self._is_masked and self.models.are_behind(state, call.id.position.stage)
        if call.is_used or is_behind:
            return "stale"
        if call.id.is_in_round:
            common = state.common(call.id.position.stage)
            return "ready" if common is not None and common.rounds == self._rounds else "stale"
        if not self.is_unseen(call.id, state) or (call.id.operation == "sum" and self._is_up_to_date(state)):
            return "ready"
        return "stale" if self._may_be_outdated(call.id, state) else "unsure"

    def may_widen(self, call: GroupCall, state: GroupState) -> bool:
        """Whether a call may change the types of its single numbers, and with them its key.

        A value that was in a sum must not. Outside of rounds, a member that is out of step may be at another call.
        """
        if not call.id.is_pooling or call.sessions or self.repeated(call.id, state) is not None:
            return False
        is_in_step = self.calls_since_result <= 1 and (self.follows(state) or call.id.key not in state.results)
        return call.id.is_in_round or is_in_step

    def _is_up_to_date(self, state: GroupState) -> bool:
        """Whether the program has had the newest result, or has the group's model and no result that is outdated."""
        are_latest = all(self._given.get(key, each.version) == each.version for key, each in state.results.items())
        return self.follows(state) or (self._has_state and are_latest)

    def _may_be_outdated(self, call: CallId, state: GroupState) -> bool:
        """Whether an unseen mean may be the program's state, such as a model, whose value here is old or random."""
        if not call.is_mean:
            return False
        return call.key in self._given or not (self._has_state or state.has_loops)

    def finish_of(self, common: StepResult) -> LoopEnd | None:
        """The end of a loop that holds for this program."""
        finish = None if common.loop is None else common.loop.finish
        return None if finish == self._outdated_finish else finish

    # -- the end of a call -------------------------------------------------------------------------------------------

    def outcome(self, call: GroupCall, state: GroupState) -> Outcome | None:
        """The end of a call, if this member can tell it from the state."""
        common = state.common(call.id.position.stage)
        if call.id.operation == "buffers":  # a mean from before this call may be that of a script before its repair
            mean = state.results.get(call.id.key)
            return common or (
                mean if mean is not None and mean.version > call.made_at else self._lost_loop(call, state)
            )
        if call.id.operation == "rounds":
            return self._common_state(call, state)
        if call.id.operation == "finish":
            return common if common is not None and self._is_finished_for(call, common) else None
        if call.id.operation == "join":
            is_over = common is not None and self._is_over(common, common.rounds)
            return common if is_over and not call.is_after_end else None
        if call.id.is_in_round:
            return None if common is None else self._in_round(call, common, state)
        if call.id.operation == "start_from":
            return self._start(call, state)
        return self._outside_rounds(call, state)

    def stored(self, call: GroupCall, state: GroupState) -> Outcome:
        """The end of a call that the others have passed."""
        result = state.results.get(call.id.key)
        if call.id.is_in_round:
            exact = self._of_own_round.get((call.id.key, call.id.position.round))
            is_exact = result is not None and result.call.position.round == call.id.position.round
            result = result if is_exact else exact or self._with_other_types(call) or result
        if result is None or result.call.position.round < call.id.position.round:
            return MeanPassed("the others have gone on") if _is_passed_mean(call.id, state) else _no_result(call.id)
        if call.id.is_pooling and result.call.position.round > call.id.position.round:
            return _missed(call.id)  # a later round's result would be of another model, and perhaps of other rows
        return result

    def skip(self, call: GroupCall, state: GroupState) -> Outcome:
        """The end of a call that the leader has this member skip."""
        self.skipped = call.id.position
        return self._without_sum(call, state)

    def _without_sum(self, call: GroupCall, state: GroupState) -> Outcome:
        """The stored result of this very call, if it has one. That of another round would be of other rows."""
        stored = self.stored(call, state)
        if isinstance(stored, StepResult) and stored.call.position == call.id.position:
            return stored
        return CallSkipped(f"{call.id} is skipped")

    def leaves_empty(self, call: GroupCall, error: P2pflError) -> bool:
        """Whether a script's call with this outcome returns without contributors, and raises nothing."""
        # A result that is lost or never made must not end an endless loop. Only a site that cannot return does that.
        has_no_result = isinstance(error, SumLost | TooFewMembers) and call.shortage != "folder"
        is_endless = self.is_endless and call.id.is_in_round
        return call.id.is_pooling and (isinstance(error, CallSkipped) or (is_endless and has_no_result))

    def _with_other_types(self, call: GroupCall) -> StepResult | None:
        """The result of this call of a round, if the others' single numbers had other types."""
        alike = (each for each in self._of_own_round.values() if replace(each.call, layout=call.id.layout) == call.id)
        return next((each for each in alike if widened(TreeLayout.parse(each.layout)) == widened(call.layout)), None)

    def repeated(self, call: CallId, state: GroupState) -> StepResult | None:
        """The result of a call that a restart makes again with the same values. Only a loop tells that."""
        if call.operation == "buffers":  # a repaired script may have dropped some, and kept the others
            return next((each for each in state.results.values() if each.call.operation == "buffers"), None)
        result = state.results.get(call.key)
        if result is None or result.call.is_start or result.loop is not None:
            return None
        if call.is_in_round:
            return result if result.version <= self.entered and self.is_unseen(call, state) else None
        model = state.common(call.position.stage - 1)
        if model is not None and model.version > result.version:  # the loop before it has got further rounds
            return None
        if state.common(call.position.stage + 1) is not None:
            return result
        return result if model is not None and result.version <= self.ended_at and self.is_unseen(call, state) else None

    def once_more(self, call: GroupCall, state: GroupState) -> Outcome:
        """The end of such a call among other members. Of several unnamed ones, only the last has its result kept."""
        if call.id.operation == "buffers":
            return state.results.get(call.id.key) or UserError(
                f"{self._run} has a mean of the buffers of other sites, and its difference to a new one would show "
                "their values; start all the same sites again"
            )
        is_model = state.results[call.id.key].start is not None
        if not (call.id.name or is_model or self.is_unseen(call.id, state)):
            return _ambiguous(call.id)
        return self.stored(call, state)

    def too_few(self, call: GroupCall, state: GroupState) -> Outcome:
        """The end of a call that too few members can still make."""
        if self.is_unseen(call.id, state):
            return self.stored(call, state)
        if self.is_lost_for_good(call.id, state):
            return _no_result(call.id)
        cause, cure = SHORTAGE_WORDS[call.shortage or self.shortage or "left"]
        return TooFewMembers(f"too few sites are left for {call.id}: {cause}; to go on, {cure}")

    def _is_finished_for(self, call: GroupCall, common: StepResult) -> bool:
        """Whether the state answers a call of `finish`. An end after a deferred round might never be reached."""
        finish = self.finish_of(common)
        if finish is None:
            return False
        assert call.finish is not None, "it names the end that it asks for"
        is_deferred = self.is_deferred(Position(call.id.position.stage, common.rounds))
        return not is_deferred or finish.rounds <= max(call.finish.rounds, common.rounds)

    def _is_over(self, common: StepResult, round: int) -> bool:
        finish = self.finish_of(common)
        return self.shortage is not None or (finish is not None and round >= finish.rounds)

    def _in_round(self, call: GroupCall, common: StepResult, state: GroupState) -> Outcome | None:
        position = call.id.position
        is_averaged = common.rounds > position.round
        is_over = self._is_over(common, position.round)
        if call.id.operation == "round.average":
            return common if is_averaged or is_over else None
        if self.is_deferred(position):
            return self._without_sum(call, state)
        # After a lost mean, an endless loop has its last global model again. A second sum of that model's metrics
        # would show those of the members that are gone.
        if self._is_round_void or (self.is_mean_lost and self.is_endless):
            return _missed(call.id)
        latest = [result for result in state.results.values() if result.call.position.stage == position.stage][-1]
        if latest.call.position >= position and (is_averaged or latest.version > self._last):
            return self.stored(call, state)
        if self.shortage is not None:
            return self.too_few(call, state)
        if is_over:  # another member has finished the run before this round
            return _missed(call.id)
        return None

    def _outside_rounds(self, call: GroupCall, state: GroupState) -> Outcome | None:
        result = state.results.get(call.id.key)
        if result is None:
            return self._other_first_mean(call, state)
        if not self.is_unseen(call.id, state):
            return None
        is_new = result.version > self.entered or self._may_be_outdated(call.id, state)
        newest = state.newest or result
        is_passed = newest.version > call.made_at and newest.call.position.stage >= call.id.position.stage
        if is_passed or (is_new and result.version > self._last):
            return result
        return None

    def _start(self, call: GroupCall, state: GroupState) -> Outcome | None:
        starts = {each.start: each for each in state.results.values() if each.call.scope == call.id.scope}
        if (result := starts.get(call.id.repeat)) is not None:
            return self._other_model(call, result) or result
        result = state.results.get(call.id.key)
        if result is not None and result.start is None and call.id.key not in self._given:  # the others made no start
            return result
        if any(number is not None and number > call.id.repeat for number in starts):
            return UserError(
                f"{self._run} has replaced the pytree of this call of start_from by that of a later one; give each "
                "pytree a name of its own, as in name='critic', or each experiment a run of its own, as in run='fold-2'"
            )
        return self._other_first_mean(call, state)

    def _common_state(self, call: GroupCall, state: GroupState) -> Outcome | None:
        if (common := state.common(call.id.position.stage)) is not None:
            return self._other_model(call, common) or common
        return self._lost_loop(call, state)

    def _lost_loop(self, call: GroupCall, state: GroupState) -> UserError | None:
        stage = call.id.position.stage
        if any(each.loop is not None and each.call.position.stage > stage for each in state.results.values()):
            return UserError(f"{self._run} no longer has this loop of rounds; give each loop its own name in run=")
        return None

    def _other_first_mean(self, call: GroupCall, state: GroupState) -> InvalidTree | None:
        """The first mean of a program must be known to a run that had means before the program started."""
        if self._has_had_mean or call.id.operation == "sum" or state.forgotten or state.has_loops:
            return None
        earlier = [
            result
            for result in state.results.values()
            if result.call.scope == call.id.scope and result.call.operation != "sum" and result.version <= self.entered
        ]
        if not earlier:
            return None
        return self._other_model(call, max(earlier, key=lambda result: len(result.content)))

    def _other_model(self, call: GroupCall, result: StepResult) -> InvalidTree | None:
        difference = ""
        if result.call.layout != call.id.layout:
            difference = call.layout.difference(TreeLayout.parse(result.layout), "there") or "its tensors differ"
        elif call.terms is not None and call.frozen is not None and result.loop is not None:
            terms = result.loop.terms
            sentence = meanings_difference(call.terms.meanings, terms.meanings)
            if sentence := sentence or call.frozen.difference(terms.frozen, terms.meanings):
                self.has_other_model = True
                return InvalidTree(
                    f"{sentence}; if {self._run} has begun with the wrong one, pass another name in run="
                )
            difference = _other_terms(call.terms, terms, call.layout)
        if not difference:
            return None
        self.has_other_model = True
        return InvalidTree(
            f"{self._run} has another model: {difference}; use the same one on each host, or begin a new run with "
            "another name in run=. To go on from its model, first load the weights that p2pfl.load_run gives"
        )

    # -- the program has got a result --------------------------------------------------------------------------------

    def note(self, call: GroupCall, result: StepResult, state: GroupState) -> None:
        """Record that the program has got the result of its call."""
        is_repeated = self._given.get(call.id.key) == result.version  # the leader has sent it on to the others' call
        if call.id.position.is_in_loop or is_repeated:
            self._last = max(self._last, result.version)
        else:
            self._note_outside_rounds(call, result, state)
        if call.id.operation == "round.average":
            self.skipped = None
        self.step = result.step
        self.calls_since_result = 0
        self.models.note(result, is_start=call.id.is_start and not call.id.is_in_round)
        self._given = {key: version for key, version in self._given.items() if key in state.results}
        self._given[call.id.key] = result.version

    def note_join(self, state: GroupState) -> None:
        """Record that the member goes on with a round. All earlier results are stored ones for it."""
        self._last = state.newest_version

    def _note_outside_rounds(self, call: GroupCall, result: StepResult, state: GroupState) -> None:
        if call.id.is_start:  # a first tree says nothing of the means of other keys that have followed it
            self._has_state |= not result.call.is_start or result is state.newest
        else:
            self._has_state |= call.given_at is not None
            # `step` goes back with an older result, and so the program repeats the later calls.
            self._given = {key: 0 if version > result.version else version for key, version in self._given.items()}
        self._has_had_mean |= call.id.operation != "sum"
        self._last = result.version


def _is_passed_mean(call: CallId, state: GroupState) -> bool:
    is_lost = any(loss.call is None or loss.call.position == call.position for loss in state.lost)
    return call.operation == "round.average" and not (is_lost or call.is_overlapped)


def _missed(call: CallId) -> CallMissed:
    return CallMissed(f"{call} has no result in this round")


def _no_result(call: CallId) -> SumLost:
    cure = "go on with new values"
    if call.is_in_round:
        cure += ", and make the same calls at all sites"
    return SumLost(f"the group has gone on without a result of this call of {call}; {cure}")


def abandoned(rounds: int, count: int, shortage: Shortage) -> RoundsAbandoned:
    """The error of a loop that too few sites are left in."""
    cause, cure = SHORTAGE_WORDS[shortage]
    return RoundsAbandoned(
        f"training ends unfinished after {rounds} of {count} rounds, because too few sites are left to average: "
        f"{cause}; to resume, {cure}"
    )


def abandoned_as_quiet(rounds: int, count: int) -> RoundsAbandoned:
    """The same for a site that keeps the others waiting, since it has no weight and has not consented."""
    return RoundsAbandoned(
        f"training ends unfinished after {rounds} of {count} rounds, because this site keeps passing weight=0, and a "
        "sum without it would show its data; to resume, give it data or may_be_left_out, and start all again"
    )


def _ambiguous(call: CallId) -> InvalidTree:
    """The error for a member that has lost its place among unnamed calls of one shape."""
    return InvalidTree(
        f"the program calls {call.operation} for several pytrees of the same shapes, and this site has missed some "
        "of those calls, so it cannot tell which is next; give each call a name, as in name='critic', or use "
        "group.rounds"
    )


def _other_terms(here: LoopTerms, there: LoopTerms, layout: TreeLayout) -> str:
    if here.momentum != there.momentum:
        return f"momentum is {here.momentum:g} here, and {there.momentum:g} there"
    names = [leaf.name for leaf in layout.leaves]
    begun = {names[at] for at in set(there.statistics).intersection(here.statistics)}
    if statistics_as_begun(here.statistics, names, begun) != there.statistics:
        return "other tensors are buffers there"
    return ""
