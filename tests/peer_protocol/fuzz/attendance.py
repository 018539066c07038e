"""Says who must be in each step. It follows docs/explanation/waiting.md, and uses none of the product's rules.

A member must be in every step, unless it has no weight, its policy forbids the sum, or it is *absent*. An absence
begins with a fault of that member, or when it exceeds its time limit. It ends when the member has re-entered a round.
"""

import math
from collections import defaultdict
from typing import NamedTuple

REASONS = {"partition": "cut off", "cancel": "cancelled"}  # after any other fault, a member is "not running"
BEYOND_PATIENCE = ("cancel", "gone")  # the victim has withdrawn its call, or is no member


class Absence(NamedTuple):
    reason: str
    began: float
    back: float  # the end of the fault, or the late call
    awaited_until: float


def time_limit(earlier_calls, kind, others_seconds, patience):
    """The seconds that a member has for a call, once enough others have made it."""
    times = defaultdict(list)
    for call in earlier_calls:
        times[call.kind].append(call.worked)
    least = {0: 3600, 1: 300}.get(len(times[kind]), 60)
    kept = {each: seconds[1:] if len(seconds) > 5 else seconds for each, seconds in times.items()}
    recent = max(kept[kind][-20:], default=0)
    ever = max(max(seconds, default=0) for seconds in kept.values())
    return max(10 * others_seconds, 10 * recent, 2 * ever, least, patience)


class Attendance:
    """The oracle for one member."""

    def __init__(self, plan, record, member):
        self.plan = plan
        self.record = record
        self.member = member
        self.calls = record.calls_of(member)
        self.faults = [fault for fault in record.faults if fault.victim == member]
        self.absences = [self._absence_by(fault) for fault in self.faults]

    def check(self):
        """Returns the true reasons for each step that lacks this member."""
        reasons = {}
        for step in self.record.steps:
            if self.member in step.calls:
                assert self.member in self.plan.willing(step.calls), f"{step} breaks the policy of {self.member}"
                continue
            self._note_if_late(step)
            reasons[step] = self._own_choices(step) | self._absences_in(step)
            assert reasons[step], f"member {self.member} must be in {step}; it had until {self._deadline(step):.2f}"
        return reasons

    def _own_choices(self, step):
        choices = set()
        if step.is_mean and not self.plan.weight(self.member, step.round):
            choices.add("no weight")
        if self.member not in self.plan.willing({self.member, *step.calls}):
            choices.add("policy")
        own = (each.calls[self.member] for each in self.record.steps[: step.number] if self.member in each.calls)
        if any((call.kind, call.round) == (step.call.kind, step.call.round) for call in own):
            choices.add("added before")  # the others repeat their round, after a restart or a cancelled mean
        if step.is_mean and self._repeats_lost_update(step):
            choices.add("spent")
        return choices

    def _repeats_lost_update(self, step):
        """After a restart, the member trains the very update that a lost sum of this round had."""
        own = f"host{self.member}", step.round
        losses = [time for name, round, time in self.record.exposed if (name, round) == own and time < step.began]
        starts = [process.started for process in self.record.processes_of(self.member)]
        calls = [call.made for call in self.calls if (call.kind, call.round) == (step.call.kind, step.call.round)]
        return bool(losses) and any(min(calls) < started < step.began for started in starts)

    # -- the start of an absence -------------------------------------------------------------------------------------

    def _absence_by(self, fault):
        patience = 0 if fault.kind in BEYOND_PATIENCE else self.plan.patience
        return Absence(REASONS.get(fault.kind, "not running"), fault.began, fault.ended, fault.began + patience)

    def _note_if_late(self, step):
        deadline = self._deadline(step)
        if deadline > step.began:
            return
        answer = next((call for call in self.calls if call.made + self._report_seconds >= deadline), None)
        if answer is not None and answer.made - answer.worked < deadline:
            self.absences.append(Absence("late", deadline, answer.made, deadline))

    def _deadline(self, step):
        others = self._callers(step)
        enough = max(self.plan.fewest, math.ceil((len(others) + 1) / 2))
        since = others[min(enough, len(others)) - 1].made
        lost = [fault.began for fault in self.faults if fault.kind in ("lose folder", "gone") and fault.began < since]
        earlier = [call for call in self.calls if max(lost, default=0) <= call.made <= since]
        limit = time_limit(earlier, others[0].kind, max(call.worked for call in others), self.plan.patience)
        return since + limit - 0.01  # a member rounds its times to milliseconds

    def _callers(self, step):
        """The others' calls for a step in their order, also those that add nothing."""
        added = step.call
        alike = (call for call in self.record.calls if (call.kind, call.round) == (added.kind, added.round))
        calls = {call.process.member: call for call in alike if call.made <= step.began < call.process.left}
        calls.pop(self.member, None)
        return sorted((calls | step.calls).values(), key=lambda call: call.made)

    @property
    def _report_seconds(self):
        """The time until the leader knows what a member does. A report of 2 kB may have to wait for the one before."""
        return 3 * (self.plan.latency + 0.016 / self.plan.mbps)

    # -- its end -----------------------------------------------------------------------------------------------------

    def _absences_in(self, step):
        reasons = set()
        for absence in self.absences:
            # A restarted script begins at the top of a round, so no patience brings it into the sums that it skips.
            excused_from = absence.awaited_until if step.is_mean else min(absence.awaited_until, absence.back)
            if excused_from <= step.committed and not self._has_returned(absence, step):
                reasons.add(absence.reason)
                if absence.back <= step.committed:
                    reasons.add("catching up")
        return reasons

    def _has_returned(self, absence, step):
        earlier = self.record.steps[: step.number - 1]
        if any(self.member in each.calls and each.began > absence.back for each in earlier if each.is_mean):
            return True
        if len(step.attempts) > 1 and step.attempts[-2] <= absence.back:  # an attempt avoids who has failed in the last
            return False
        if not step.is_mean and self._is_at_another_bare_call(step):
            return False
        if absence.reason == "cancelled" and not self.plan.has_rounds:  # it finds its place again by the next mean
            answered = (call for call in self.calls if call.kind == "mean" and call.counted is not None)
            if not any(absence.back <= call.made < earlier[-1].began for call in answered):
                return False
        round = step.call.round
        rounds = (each for process in self.record.processes_of(self.member) for each in process.rounds)
        begun = ((time, number) for time, number in rounds if absence.back <= time < step.began and number <= round)
        return any(self._is_reentry(time, number) for time, number in begun)

    def _is_at_another_bare_call(self, step):
        """Bare calls have no order, so a script that begins again may skip a sum on its way to the others' call."""
        made = [call for call in self.calls if call.made <= step.began]
        return not self.plan.has_rounds and bool(made) and made[-1].kind != step.call.kind

    def _is_reentry(self, time, round):
        """Whether a member that begins a round at this time is in the group's present one, with no step under way."""
        heard = time + self._report_seconds
        process = [each for each in self.record.processes_of(self.member) if each.started <= time][-1]
        begun = [step for step in self.record.steps if step.began <= heard]
        if begun and process.learnt_of(begun[-1]) > time:
            return False
        return round == sum(step.is_mean for step in begun)
