"""Checks invariants that must hold in every run, whatever faults happen. Each checker reads a recorded history.

Their docstrings state the invariants, which are numbered as in docs/explanation/faults.md.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.quorums import majority, same_round
from p2pfl.errors import ConfigError, require
from p2pfl.journal.certificate import Certificate, Contribution
from p2pfl.learn.params import model_hash
from p2pfl.node.access.guard import AccessNews, SiteRemoved
from p2pfl.node.events import CourseEnded, PeerMisbehaved, RoundEnded, RoundStarted, UpdateMissing
from p2pfl.rounds.algorithm import RoleState
from p2pfl.rounds.durable import RoundCommitted
from p2pfl.rounds.gossip.push_sum_account import owed, whole
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.messages import Score, Update
from p2pfl.rounds.server.strategy import Seatwise, SingleUpdate, mean_of
from p2pfl.sim.faults.evidence import Checker, Evidence, Violation, voters_after
from p2pfl.sim.faults.history import Charged, History, HistoryEntry, Injected, Opened, Sent, TrainingBegun
from p2pfl.sim.faults.nemesis import Crash, FullDisk, Rot
from p2pfl.sim.faults.sickness import LostFolder
from p2pfl.sim.faults.sickness_checkers import blameless, complete, goes_on, unforked
from p2pfl.sim.faults.tracer import traces
from p2pfl.sim.register import seat_of
from p2pfl.sim.report import Departed
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.protocols.exposure import view
from p2pfl.sums.sliced.messages import PlainSlice
from p2pfl.sums.thresholds import FEWEST_MASKED, plan

__all__ = ["CHECKERS", "Evidence", "Violation", "check"]

_TOLERANCE = 1e-3  # rounding error of a weight of 1
_MAX_CLEAR = 0.25  # the tolerated share of a masked update's entries that look unmasked
_RELEASES = (Update.tag, Masked.tag, Model.tag)  # messages with results of a node's own data
_CONTROL_BYTES = 64 * 1024  # the most that cancellations, pings and credit take up on a link


def once(evidence: Evidence) -> Iterator[Violation]:
    """I1: no certificate names a peer twice, and in each model, all contributions of a round have the same weight.

    The second check needs equal weights. It also finds faults that the certificate does not show.
    """
    for entry, event in evidence.history.of(RoundCommitted):
        named = [each.peer for each in event.certificate.contributions] if event.certificate else []
        for peer in sorted({peer for peer in named if named.count(peer) > 1}):
            yield Violation("I1", f"{peer} is in the certificate of round {event.round} twice", (entry,))
    for seat, shares in _shares(evidence) if evidence.equal else ():
        for round, row in enumerate(shares):
            there = row[row > _TOLERANCE]
            if len(there) and float(there.max() - there.min()) > _TOLERANCE:
                sentence = (
                    f"the model of seat {seat} has the weights {_shown(row)} in round {round + 1}; all must be equal"
                )
                yield Violation("I1", sentence)


def certified(evidence: Evidence) -> Iterator[Violation]:
    """I2: the strategy, applied again to the updates that a certificate names, gives a model with the certified hash.

    Rounds in which an elected leader has trained itself are skipped, because that update was never sent. For masked
    or sliced updates, this only checks that they were sent; I1 and I12 check their sum in the model.
    """
    led = {(entry.seat, event.round) for entry, event in evidence.history.of(RoundStarted)}
    sent: dict[int, set[str]] = {}
    for entry, packet in evidence.history.of(Sent):
        sent.setdefault(entry.seat, set()).update(packet.hashes)
    replay = _Replay(evidence)
    for entry, event in evidence.history.of(RoundCommitted):
        if event.certificate is None:
            continue
        contributions = event.certificate.contributions
        unknown = [each for each in contributions if each.update_hash not in sent.get(each.seat, ())]
        if unknown and all((each.seat, event.round) in led for each in unknown):
            continue
        if unknown:
            sentence = f"the certificate of round {event.round} names an update that seat {unknown[0].seat} never sent"
            yield Violation("I2", sentence, (entry,))
            continue
        if any(each.update_hash not in evidence.history.vectors for each in contributions):
            continue
        model = replay.after(event.round, contributions)
        if model is not None and model_hash(model) != event.certificate.aggregate_hash:
            yield Violation(
                "I2", f"the model of round {event.round} does not match the updates in its certificate", (entry,)
            )


class _Replay:
    """Repeats the server's part of a strategy with the updates that certificates name."""

    def __init__(self, evidence: Evidence) -> None:
        self._vectors = evidence.history.vectors
        self._clients = evidence.clients
        self._strategy = evidence.strategy
        self._reached: dict[int, tuple[Tensor, RoleState]] = {}  # by number of rounds: model and strategy's state
        if self._strategy is not None:
            self._reached[0] = evidence.initial, self._strategy.central().state()

    def after(self, round: int, contributions: Sequence[Contribution]) -> Tensor | None:
        """The model after a round, counted from 1; None if the round before was not committed."""
        updates = [SingleUpdate(self._vectors[each.update_hash], each.weight) for each in contributions]
        if self._strategy is None:
            return mean_of(updates) if updates else None
        for later in [known for known in self._reached if known >= round]:
            del self._reached[later]  # these rounds were lost, and are run again
        if round - 1 not in self._reached:
            return None
        params, remembered = self._reached[round - 1]
        central = self._strategy.central()
        central.resume(remembered)
        if not isinstance(central, Seatwise):
            central.broadcast(params, round - 1)
            if updates:
                params = central.absorb(params, mean_of(updates), len(updates) / self._clients, round - 1)
        elif updates:
            by_seat = {each.seat: update for each, update in zip(contributions, updates, strict=True)}
            params = central.absorb_each(params, by_seat, round - 1)
        self._reached[round] = params, central.state()
        return params


def monotone(evidence: Evidence) -> Iterator[Violation]:
    """I3: a committed round is never run or committed again, and rounds begin in ascending order."""
    committed: dict[int, tuple[int, HistoryEntry]] = {}  # by seat
    started: dict[int, tuple[int, HistoryEntry]] = {}  # by seat, since its process began
    for entry in evidence.history.entries:
        match entry.what:
            case Injected(LostFolder(seat=seat)):
                started.pop(seat, None)
                committed.pop(seat, None)  # it learns the rounds anew; I19 checks that they are the same
            case Injected(Crash(seat=seat), True) | LeaderElected(seat=seat):
                started.pop(seat, None)  # a restarted or new server repeats the uncommitted round
            case Injected(Rot(seat=seat), True):
                committed.pop(seat, None)  # the last undamaged state may be older than the last commit
            case RoundStarted(round):
                for what, before in (("committed", committed), ("begun", started)):
                    if entry.seat in before and before[entry.seat][0] >= round:
                        sentence = f"seat {entry.seat} begins round {round} after it has {what} {before[entry.seat][0]}"
                        yield Violation("I3", sentence, (before[entry.seat][1], entry))
                started[entry.seat] = round, entry
            case RoundCommitted(round):
                if entry.seat in committed and committed[entry.seat][0] >= round:
                    yield Violation(
                        "I3", f"seat {entry.seat} commits round {round} again", (committed[entry.seat][1], entry)
                    )
                committed[entry.seat] = round, entry


def hidden(evidence: Evidence) -> Iterator[Violation]:
    """I4: clients never send an unmasked model or score. The initial model is an exception, since all nodes know it.

    Any voter may pass on means and the server's state, so only vectors with the mark of a single seat count there.
    """
    initial = model_hash(evidence.initial)
    for entry, packet in evidence.history.of(Sent):
        if entry.seat in evidence.leading and not evidence.voters:
            continue
        if packet.tag in (Update.tag, Score.tag, PlainSlice.tag):
            yield Violation("I4", f"seat {entry.seat} has sent an unmasked {packet.tag}", (entry,))
        for found in packet.hashes:
            vector = evidence.history.vectors.get(found)
            if vector is not None and found != initial and (not evidence.voters or _is_single(evidence, vector)):
                yield Violation("I4", f"seat {entry.seat} has sent an unmasked model", (entry,))
            if evidence.history.masked.get(found, 0.0) > _MAX_CLEAR:
                yield Violation("I4", f"seat {entry.seat} has sent an update as masked that is not masked", (entry,))


def _is_single(evidence: Evidence, vector: Tensor) -> bool:
    """Whether a model, or a difference of models, has the whole mark of one seat."""
    marks = (traces(vector, start, evidence.history.n) for start in (evidence.initial, 0 * evidence.initial))
    if evidence.planned and not evidence.in_steps:  # in a noisy mean, some entry is 1 by chance
        marks = (each for each in marks if int((each.abs() > _TOLERANCE).sum()) == 1)
    return any(((each - 1).abs() < _TOLERANCE).any() for each in marks)


def paid_for(evidence: Evidence) -> Iterator[Violation]:
    """I5: no ledger decreases or exceeds its limit, and every release of private data was charged to a ledger first.

    Releases are the updates of a client, masked or not, its models in gossip and, with central noise, the models of the
    server. A release that is sent again is equal to the last bit, and is charged only once. With DP-SGD, each training
    is a release, and nothing else is. A gossip node that a restart has left without a budget sends untrained models.
    """
    yield from _within_limits(evidence)
    yield from _trainings_paid(evidence) if evidence.in_steps else _releases_paid(evidence)


def _within_limits(evidence: Evidence) -> Iterator[Violation]:
    spent: dict[int, float] = {}
    for entry, charge in evidence.history.of(Charged):
        seat = entry.seat
        if charge.before < spent.get(seat, 0.0) * (1 - _TOLERANCE):
            yield Violation("I5", f"the ledger of seat {seat} has decreased to epsilon {charge.before:.4g}", (entry,))
        for most in filter(None, (charge.most, evidence.planned.get(seat))):
            if charge.after > most * (1 + _TOLERANCE):
                sentence = f"seat {seat} has spent epsilon {charge.after:.4g}; its limit is {most:.4g}"
                yield Violation("I5", sentence, (entry,))
        spent[seat] = charge.after


def _trainings_paid(evidence: Evidence) -> Iterator[Violation]:
    unused = Counter[int]()  # charges, by seat
    for entry in evidence.history.entries:
        if isinstance(entry.what, Charged):
            unused[entry.seat] += 1
        elif isinstance(entry.what, TrainingBegun):
            unused[entry.seat] -= 1
            if not entry.what.private or unused[entry.seat] < 0:
                sentence = f"seat {entry.seat} has trained without noise, or before it was charged"
                yield Violation("I5", sentence, (entry,))


def _releases_paid(evidence: Evidence) -> Iterator[Violation]:
    paid, initial = Counter[int](), model_hash(evidence.initial)
    released: dict[int, set[str]] = {}
    trained: dict[int, set[int]] = {}  # by restarted seat, the rounds that it has trained in since
    for entry in evidence.history.entries:
        seat = entry.seat
        match entry.what:
            case Charged():
                paid[seat] += 1
            case Injected(Crash(seat=killed), True):
                trained[killed] = set()
            case TrainingBegun(round) if seat in trained:
                trained[seat].add(round)
            case Sent(tag=Model.tag, round=sent_in) if seat in trained and sent_in not in trained[seat]:
                pass
            case Sent(tag=tag, hashes=hashes) if tag in _RELEASES or (evidence.central and seat in evidence.leading):
                there = released.setdefault(seat, set())
                there.update(set(hashes) - {initial})
                if len(there) > paid[seat]:
                    few = f"seat {seat} has made {len(there)} releases, but its ledger was charged for {paid[seat]}"
                    yield Violation("I5", few, (entry,))


def revealed_once(evidence: Evidence) -> Iterator[Violation]:
    """I6: in a session, each client reveals shares for one set of clients only, and never both seeds of a client."""
    first: dict[tuple[int, str], Opened] = {}
    own: dict[str, set[str]] = {}
    mask: dict[str, set[str]] = {}
    for opened in evidence.history.seeds:
        before = first.setdefault((opened.seat, opened.session), opened)
        if before != opened:
            yield Violation(
                "I6", f"seat {opened.seat} has revealed shares for two sets of clients in session {opened.session[:8]}"
            )
        own.setdefault(opened.session, set()).update(opened.own)
        mask.setdefault(opened.session, set()).update(opened.mask)
    for session in own:
        for peer in sorted(own[session] & mask[session]):
            yield Violation("I6", f"shares of both seeds of {peer} were revealed in session {session[:8]}")


def bounded(evidence: Evidence) -> Iterator[Violation]:
    """I7: no link queues more than the session's limits allow. Handlers may send twice the size of a window."""
    history, limits = evidence.history, evidence.limits
    most = 2 * (limits.tells + 2 * limits.asks) * history.largest + _CONTROL_BYTES  # tells, asks, and replies
    if history.max_queued > most:
        yield Violation("I7", f"{history.max_queued} bytes were queued on one link; the limits allow {most}")


def clean(evidence: Evidence) -> Iterator[Violation]:
    """I8: no task still runs after the end, and every exception was handled."""
    for left in evidence.history.leftovers:
        yield Violation("I8", left)


def agreed(evidence: Evidence) -> Iterator[Violation]:
    """I9: all nodes that reached the end have the same model."""
    hashes = {seat: model_hash(model) for seat, model in evidence.history.models.items()}
    if len(set(hashes.values())) > 1:
        yield Violation("I9", f"the final models differ: {_by_seat(hashes)}")


def unharmed(evidence: Evidence) -> Iterator[Violation]:
    """I10: models with the same contributions as in a run without faults are equal to it to the last bit."""
    history, plain = evidence.history, evidence.plain
    if plain is None or _participants(history) != _participants(plain):
        return
    if any(history.of(UpdateMissing)):
        return
    for seat in sorted(history.models.keys() & plain.models.keys()):
        models = history.models[seat], plain.models[seat]
        there, all_there = (traces(model, evidence.initial, history.n) > _TOLERANCE for model in models)
        if not torch.equal(*models) and torch.equal(there, all_there):
            yield Violation(
                "I10", f"no update was missing, but the model of seat {seat} differs from the run without faults"
            )


def progress(evidence: Evidence) -> Iterator[Violation]:
    """I11: after the last fault, the servers or, in gossip, all nodes that were never killed reach the end.

    With an elected leader, all living voters learn the last round, unless they are too few for a vote or a sum.
    """
    history = evidence.history
    commits = (event for entry, event in history.of(RoundCommitted) if entry.seat not in history.gone)
    last = max(commits, key=lambda event: event.round, default=None)
    voters = set(map(seat_of, voters_after(evidence, last.certificate if last else None)))
    living = voters - history.gone
    lacks_summands = history.gone and evidence.outside_sums and len(living - evidence.outside_sums) < FEWEST_MASKED
    shares_noise = evidence.planned and evidence.resilience is not None and not evidence.in_steps
    lacks_noise = history.gone and shares_noise and len(living & evidence.trainers) < evidence.fewest
    lacks_voters = len(living - history.abstaining) < majority(len(voters))
    are_too_few = voters and (lacks_voters or lacks_summands or lacks_noise)
    cannot_begin = last is None and history.gone and _author_lost_folder(history)  # its new run waits for all seats
    if history.failure is not None:
        yield Violation("I11", f"the run failed with {type(history.failure).__name__}: {history.failure}")
    elif are_too_few or cannot_begin:
        return
    elif history.waits:
        yield Violation("I11", f"the run does not end; nodes wait: {'; '.join(history.waits)}")
    elif voters:
        informed = {entry.seat for entry, event in history.of(RoundCommitted) if last and event.round == last.round}
        for seat in sorted(living - informed - history.models.keys() - _still_full(history)):
            yield Violation("I11", f"seat {seat} has not learned the last round")
    else:
        ended = {entry.seat for entry, _ in history.of(CourseEnded)}
        due = set(range(history.n))
        if evidence.is_open:  # a node that finds nobody never begins
            due = {entry.seat for entry, _ in history.of(RoundStarted)} - {
                entry.seat for entry, _ in history.of(Departed)
            }
        for seat in evidence.leading or sorted(due - _killed(history)):
            if seat not in ended:
                yield Violation("I11", f"seat {seat} stopped before the course was over")


def unit_mass(evidence: Evidence) -> Iterator[Violation]:
    """I12: in each model, the weights of a round add up to 1, or to 0 without updates. Repeats of the last add more."""
    last = max((event.round for _, event in evidence.history.of(RoundEnded)), default=0)
    for seat, shares in _shares(evidence):
        for round, row in enumerate(shares):
            total, most = float(row.sum()), 1 + evidence.history.repeats * (round + 1 == last)
            if float(row.min()) < -_TOLERANCE or _TOLERANCE < total < 1 - _TOLERANCE or total > most + _TOLERANCE:
                sentence = (
                    f"the weights of round {round + 1} in the model of seat {seat} add up to {total:.4f}: {_shown(row)}"
                )
                yield Violation("I12", sentence)


def total_mass(evidence: Evidence) -> Iterator[Violation]:
    """I12: if no exchange failed, the weights in all models together add up to the number of trained rounds."""
    history = evidence.history
    harmed = any(history.of(UpdateMissing)) or _killed(history)
    if harmed or not evidence.keeps_mean or len(history.models) < history.n:
        return
    total = sum(float(shares.sum()) for _, shares in _shares(evidence))
    learned = sum(1 for _ in history.of(RoundEnded)) + history.repeats
    if abs(total - learned) > _TOLERANCE * learned:
        yield Violation(
            "I12", f"the weights in all models add up to {total:.4f}, not {learned}, although no exchange failed"
        )


def weight_of_all(evidence: Evidence) -> Iterator[Violation]:
    """I12: the total push-sum weight, including messages under way, equals the weight that the nodes have recorded."""
    purses = evidence.history.purses
    if _killed(evidence.history):
        return  # a killed node loses its weight, and reports it
    there, due = whole(purses)[0] if purses else 0.0, owed(purses)
    if abs(there - due) > _TOLERANCE:
        yield Violation("I12", f"the total push-sum weight is {there:.6f}, but should be {due:.6f}")


def shunned(evidence: Evidence) -> Iterator[Violation]:
    """I13: once a node knows of a removal, it sends the removed node nothing but the reason and its goodbye."""
    known: dict[tuple[int, str], HistoryEntry] = {}
    for entry in evidence.history.entries:
        match entry.what:
            case SiteRemoved(peer):
                known.setdefault((entry.seat, peer), entry)
            case Sent(to, _, tag) if (entry.seat, to) in known and tag not in ("", AccessNews.tag):
                sentence = f"seat {entry.seat} has sent {tag} to a node that it knows to be removed"
                yield Violation("I13", sentence, (known[entry.seat, to], entry))


def unanimous(evidence: Evidence) -> Iterator[Violation]:
    """I14: all nodes commit the same rounds, each signed by a majority of the voters that the round before named.

    All nodes that reach the end have the same state of the server.
    """
    first: dict[int, Certificate] = {}
    for entry, event in evidence.history.of(RoundCommitted):
        if (certificate := event.certificate) is None:
            continue
        if not same_round(first.setdefault(event.round, certificate), certificate):
            yield Violation("I14", f"seat {entry.seat} commits another round {event.round} than others", (entry,))
        if event.round == 1 or event.round - 1 in first:
            voters = voters_after(evidence, first.get(event.round - 1))
            if len(voters.intersection(certificate.signatures)) < majority(len(voters)):
                yield Violation("I14", f"round {event.round} is committed without a majority of its voters", (entry,))
    if len(set(evidence.history.states.values())) > 1:
        yield Violation("I14", f"the final states differ: {_by_seat(evidence.history.states)}")


def unsolved(evidence: Evidence) -> Iterator[Violation]:
    """I15: no node can solve for another's update, neither from shares of both its seeds nor from several sums.

    Each node is granted more than it has: all masked updates, all revealed shares, and one more share of every seed.
    The unknowns are the updates. Those that a client has trained from the same model count as one.
    """
    sums: list[set[tuple[str, str]]] = []
    for session, members in evidence.history.sessions.items():
        if evidence.resilience is None:
            raise ConfigError("invariants: I15 needs an elected leader; leave it out, or set course.coordinator")
        needed = plan(len(members), evidence.resilience).threshold - 1
        opened = [each for each in evidence.history.seeds if each.session == session]
        own = {peer for peer in members if len({each.seat for each in opened if peer in each.own}) >= needed}
        for peer in sorted(own):
            if len({each.seat for each in opened if peer in each.mask}) >= needed:
                yield Violation("I15", f"both seeds of seat {seat_of(peer)} can be recovered in session {session[:8]}")
        sums.append({(peer, members[peer]) for peer in own})
    updates = sorted({update for each in sums for update in each})
    rows = np.array([[update in each for update in updates] for each in sums], dtype=np.float64)
    for node in sorted({peer for peer, _ in updates}):
        for found in view(rows, [place for place, (peer, _) in enumerate(updates) if peer == node]).exposed:
            yield Violation("I15", f"seat {seat_of(node)} can solve for an update of seat {seat_of(updates[found][0])}")


def unaccused(evidence: Evidence) -> Iterator[Violation]:
    """I16: no node says that another broke the protocol. Faults make no node dishonest."""
    for entry, event in evidence.history.of(PeerMisbehaved):
        yield Violation("I16", f"seat {entry.seat} accuses seat {seat_of(event.peer)}: {event.reason}", (entry,))


CHECKERS: Mapping[str, Checker] = {
    "I1": once,
    "I2": certified,
    "I3": monotone,
    "I4": hidden,
    "I5": paid_for,
    "I6": revealed_once,
    "I7": bounded,
    "I8": clean,
    "I9": agreed,
    "I10": unharmed,
    "I11": progress,
    "I12": unit_mass,
    "I12 in sum": total_mass,
    "I12 of weights": weight_of_all,
    "I13": shunned,
    "I14": unanimous,
    "I15": unsolved,
    "I16": unaccused,
    "I17": complete,
    "I18": blameless,
    "I19": unforked,
    "I20": goes_on,
}


def check(evidence: Evidence, names: tuple[str, ...]) -> list[Violation]:
    """Find all violations of these invariants. Raises ConfigError for an unknown name."""
    for name in names:
        require(name in CHECKERS, f"invariants: {name!r} is not known; choose from {', '.join(CHECKERS)}")
    return [violation for name in names for violation in CHECKERS[name](evidence)]


def _shares(evidence: Evidence) -> Iterator[tuple[int, Tensor]]:
    for seat, model in sorted(evidence.history.models.items()):
        yield seat, traces(model, evidence.initial, evidence.history.n)


def _killed(history: History) -> set[int]:
    return {injected.fault.seat for _, injected in history.of(Injected) if isinstance(injected.fault, Crash)}


def _author_lost_folder(history: History) -> bool:
    return any(isinstance(each.fault, LostFolder) and each.fault.seat == 0 for _, each in history.of(Injected))


def _still_full(history: History) -> set[int]:
    """The seats whose disks were still full at the end. They cannot save the last round before that fault is over."""
    faults = Counter(injected.fault for _, injected in history.of(Injected))
    return {fault.seat for fault, turns in faults.items() if isinstance(fault, FullDisk) and turns == 1}


def _participants(history: History) -> dict[tuple[int, int], int]:
    return {(entry.seat, event.round): event.participants for entry, event in history.of(RoundEnded)}


def _by_seat(hashes: Mapping[int, str]) -> str:
    return ", ".join(f"seat {seat} {found[:8]}" for seat, found in sorted(hashes.items()))


def _shown(row: Tensor) -> str:
    return ", ".join(f"{float(share):.3f}" for share in row)
