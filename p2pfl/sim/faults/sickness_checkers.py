"""The invariants I17 to I20: no sick host uses up, freezes or splits a run, or gets a sound one blamed."""

from collections.abc import Iterator, Sequence

from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.quorums import majority, same_round
from p2pfl.journal.certificate import Certificate
from p2pfl.node.events import CourseEnded, RoundEnded, UpdateMissing
from p2pfl.node.waits.lateness import FIRST_SECONDS
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.sim.faults.evidence import Evidence, Violation, voters_after
from p2pfl.sim.faults.history import HistoryEntry, Injected
from p2pfl.sim.faults.nemesis import Fault, FullDisk, Rot
from p2pfl.sim.faults.sickness import LostFolder, Sick
from p2pfl.sim.faults.turnover import Departure, Expulsion
from p2pfl.sim.register import id_of, name_of, seat_of
from p2pfl.sums.sliced.events import SliceWrong

__all__ = ["blameless", "complete", "goes_on", "unforked"]

_STALL_SECONDS = 1000.0  # without a round; enough for three default deadlines, and less than a lasting fault


def complete(evidence: Evidence) -> Iterator[Violation]:
    """I17: a finished course has all its rounds, unless it says why it ends early, and each of them has a sum.

    The exception is the round that ends a course because its privacy budget is spent.
    """
    history = evidence.history
    spent = (ended for _, ended in history.of(CourseEnded) if evidence.planned and ended.is_spent)
    refused = {ended.rounds for ended in spent}
    for entry, event in history.of(RoundEnded):
        if not event.participants and event.round not in refused:
            yield Violation("I17", f"round {event.round} is used up without a sum", (entry,))
    for entry, ended in history.of(CourseEnded):
        if ended.rounds < evidence.rounds and ended == CourseEnded.after(ended.rounds, "", 0, ""):
            yield Violation("I17", f"seat {entry.seat} ends after {ended.rounds} of {evidence.rounds} rounds", (entry,))


def blameless(evidence: Evidence) -> Iterator[Violation]:
    """I18: a node is named for an unusable update or a wrong slice only after it has had that fault itself."""
    seats = {name: seat for seat in range(evidence.history.n) for name in (name_of(seat), id_of(seat))}
    symptoms: set[tuple[int | None, str]] = set()
    for entry in evidence.history.entries:
        match entry.what:
            case Injected(Sick(seat=seat, symptom=symptom), True):
                symptoms.add((seat, symptom))
            case SliceWrong(seat) if (seat, "slice") not in symptoms:
                yield Violation("I18", f"seat {entry.seat} blames the sound seat {seat} for a wrong slice", (entry,))
            case UpdateMissing(_, peer, reason, "unusable") if (seats.get(peer), "nan") not in symptoms:
                yield Violation("I18", f"seat {entry.seat} blames the sound {peer}: {reason}", (entry,))


def unforked(evidence: Evidence) -> Iterator[Violation]:
    """I19: a round has one model, and a term one leader. No voter signs two results of a round in one term.

    This holds over all lives of a node, also if it has lost its folder. Only a damaged file may undo a round.
    """
    history = evidence.history
    models: dict[int, str] = {}
    leaders: dict[int, int] = {}
    for entry in history.entries:
        match entry.what:
            case Injected(Rot(seat=seat), True) if seat in evidence.leading:
                models.clear()
            case RoundCommitted(round, Certificate(aggregate_hash=model)) if models.setdefault(round, model) != model:
                yield Violation("I19", f"seat {entry.seat} commits a second model of round {round}", (entry,))
            case LeaderElected(term, seat) if leaders.setdefault(term, seat) != seat:
                yield Violation("I19", f"seats {leaders[term]} and {seat} both lead in term {term}", (entry,))
    signed: dict[tuple[int, int, int], Certificate] = {}
    for vote in history.votes:
        round, term = vote.certificate.round, vote.certificate.term
        if not same_round(signed.setdefault((vote.seat, round, term), vote.certificate), vote.certificate):
            yield Violation("I19", f"seat {vote.seat} has signed two results of round {round + 1} in term {term}")


def goes_on(evidence: Evidence) -> Iterator[Violation]:
    """I20: while some nodes are sick, the others go on, if they are a majority and enough for the course's privacy."""
    active: list[Fault] = []
    lost: set[int] = set()  # the seats that may never vote or train again
    last: Certificate | None = None
    rounds = 0
    since: HistoryEntry | None = None  # the last round, or change of the faults, after which the course could go on
    for entry in evidence.history.entries:
        allowed = _STALL_SECONDS + evidence.longest_round + (0.0 if rounds else FIRST_SECONDS)
        if since is not None and entry.seconds - since.seconds > allowed:
            why = "; ".join(fault.what for fault in active) or "no fault is left"
            sentence = f"no round ends after {since.seconds:.0f} s, although enough nodes are healthy: {why}"
            yield Violation("I20", sentence, (since,))
            return
        match entry.what:
            case CourseEnded():
                return
            case Injected(fault, True):
                active.append(fault)
                lost |= {fault.seat} if isinstance(fault, LostFolder | Departure | Expulsion) else set()
            case Injected(fault, False):
                active.remove(fault)
            case RoundCommitted(round, certificate) if round > rounds:
                rounds, last = round, certificate
            case RoundEnded(round) if not evidence.voters:  # a fixed server goes on even if it cannot save its rounds
                rounds = max(rounds, round)
            case _:
                continue
        since = entry if _can_go_on(evidence, active, lost, last) else None


def _can_go_on(evidence: Evidence, active: Sequence[Fault], lost: set[int], last: Certificate | None) -> bool:
    """Whether only single hosts have faults, and the other ones are enough for a round."""
    sick = [fault.seat for fault in active if isinstance(fault, Sick | FullDisk)]
    if len(sick) < len(active):
        return False
    voters = set(map(seat_of, voters_after(evidence, last)))
    healthy = (voters or evidence.trainers) - lost - set(sick)
    has_majority = not voters or len(healthy) >= majority(len(voters))
    return has_majority and len(healthy & evidence.trainers) >= evidence.fewest
