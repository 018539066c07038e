"""The server's side of secure aggregation: it sees only the sum of a round's updates.

Drawing clients and waiting for them works as in server/clients.py. If a session fails, its round is tried again with
new keys; see server/attempts.py. There is no other way to get an update.

`collect` makes an *attempt*, which has one *session*, or one for each group under a robust rule. A session begins with
`_advertise`, in which the clients train and send their keys. Its further stages are in sums/masked/leader.py.
"""

import asyncio
import math
import weakref
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial

import torch

from p2pfl.errors import AggregationAborted, P2pflError, RemoteProtocolError
from p2pfl.journal.certificate import Contribution
from p2pfl.node.events import AggregationFailed, Event, UpdateMissing
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.replies import Replies
from p2pfl.node.seats import seat_of
from p2pfl.rounds.client_metrics import weighted_mean
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.messages import MODEL, Train
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.secure.messages import Abstention, Enlist, Keys
from p2pfl.rounds.secure.scores_server import MaskedScores
from p2pfl.rounds.secure.session import SecAggContext, script_basis
from p2pfl.rounds.secure.uploads import UploadReplies, Uploads
from p2pfl.rounds.server.aggregation import Aggregation
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort, group_numbers
from p2pfl.rounds.server.collector import Collected, reduced, reducer_of
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.rounds.update_similarity import Diagnosis
from p2pfl.sums.encoding import WordSource
from p2pfl.sums.masked.leader import MaskedSum, SumSession
from p2pfl.sums.masked.member import signer_of
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.protocols.enlisting import ListKeeper, session_nonce
from p2pfl.sums.protocols.secagg_server import Aggregator
from p2pfl.sums.secagg import AdvertisedKeys, AggregationSession
from p2pfl.sums.sliced.recipe import Recipe
from p2pfl.sums.sliced.slicing import Slicing
from p2pfl.sums.thresholds import FEWEST_MASKED, MOST_COMPLETE, plan
from p2pfl.system.offload import offload
from p2pfl.text import some
from p2pfl.wire.message import Message, Request

__all__ = ["MaskedAggregation", "ModelShifted", "SecureAggregation"]

_SHIFT = 0.05  # the largest relative change of an entry; rounds of the examples move a model by 3 %
_LEAST_SHIFT = 1e-4  # the largest absolute change, for a tensor that is all 0
_HAS_REVEALED = "it has already helped to reveal a sum from this model"
_IGNORES_MODEL = "its update equals one that it has sent from another model"
_SHIFTS_IN_VAIN = 12  # attempts in a row; rounding alone can make an update differ, but then it soon does
_PATIENT_RETRIES = 3  # as among peers; a site that dies in every attempt must not hold up the others for ever
type _Take[AnswerT] = Callable[[Peer, AnswerT], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class ModelShifted(Event):
    """Clients have helped to reveal a sum from the server's model, and refuse to train from it again."""

    round: int

    def __str__(self) -> str:
        return (
            f"round {self.round} trains from a slightly different model, because a sum from this one may have been "
            "revealed, in this run or an earlier one; so the results differ even with the same seeds"
        )


class SecureAggregation[AggregatorT: ListKeeper](Aggregation):
    """The leader sees the updates only as a sum, in any kind of session.

    A client rejects a model once it has helped to reveal a sum from it. Such a sum can be lost, because the server
    crashes or because too few clients are left to reveal it. Then the next attempt sends a slightly different model,
    about as far from the server's own as an ordinary round moves it, and clients train on other batches. The server
    adds the mean change to its own model. Whoever has seen both sums can compare them, like those of two rounds.

    The sites of a script get the same model again, with the number of lost sums; see `script_basis`.
    """

    fewest = FEWEST_MASKED
    is_masked = True

    def __init__(self, secrecy: SecAggContext, clients: Clients) -> None:
        """A server that trains is a member of the sessions like any other client.

        A certificate has the hash of each masked update. Its weight is unknown and recorded as 1.
        """
        super().__init__(clients)
        self._rules = clients.rules
        self._learner = clients.learner
        clients.masked_rating = MaskedScores(clients).rating
        self._secrecy = secrecy
        self.fewest = max(self.fewest, secrecy.terms.encoding.least(0))
        self._spent_models = 0  # from which sums may have been revealed since the last one that was used
        self._is_model_spent = False  # whether the model of this attempt is another one
        self._refused = False  # whether a client has refused the model of this attempt
        self._repeaters: dict[int, str] = {}  # by seat, the names of those whose last update was an old one
        self._shifts_in_vain = 0  # attempts in a row that have failed because of such clients
        self._shortage = ""  # why this round needs more peers than are there, if it does
        self._received = torch.empty(0)  # the server's model, as clients would receive it
        self._cohorts: weakref.WeakKeyDictionary[SumSession[AggregatorT], Cohort] = weakref.WeakKeyDictionary()
        self._round = -1  # the present round; set only in a script's course
        self._patient_retries = 0  # of that round

    async def collect(
        self, node: Node, cohort: Cohort, request: Train, diagnosis: Diagnosis | None = None
    ) -> Collected:
        """Let the cohort train and add up the updates.

        The result is empty if the session fails. Each group has its own session.
        """
        assert diagnosis is None, "single updates are hidden, so they cannot be diagnosed"
        node.agree(self._secrecy.schema)
        if self._clients.sites is not None and request.round != self._round:
            self._round = request.round
            self._patient_retries = 0
            self._spent_models = 0  # an edge that has given up a round begins the next with a new basis
        down = self._secrecy.strategy.down
        self._received = await offload(down.numel, down.vector, request.params)
        try:
            found = await self._attempt(node, cohort, request)
            if self._refused and found.mean is None:  # for example the first model of a course that is run again
                found = await self._attempt(node, cohort, request)
        finally:
            self._received = torch.empty(0)
            await self._clients.dismiss(node, cohort.peers)
        founders = self._clients.founders
        if found.mean is None and founders is not None and await founders.wait():
            return Collected(None, 0, 0, None, must_repeat=True)
        if self._shortage:  # no update has left its client
            await self._clients.await_another(node, self._shortage)
            return Collected(None, 0, 0, None, must_repeat=True)
        return found

    async def _attempt(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        """Run the sessions of a cohort once, from a shifted model if the server's own is spent."""
        sent = request
        if self._spent_models and self._clients.sites is None:
            node.emit(ModelShifted(request.round + 1))
            sent = await offload(len(self._received), self._shifted, request.round)
        self._shortage = ""
        self._refused = False
        self._is_model_spent = False
        self._clients.missing.clear()
        found = await self._all_summed(node, cohort, request, sent)
        if found.mean is not None:
            self._spent_models = 0
        elif self._is_model_spent:
            self._spent_models += 1
        self._note_repeaters(has_failed=found.mean is None)
        return found

    def _note_repeaters(self, *, has_failed: bool) -> None:
        """Set `dead_end` if other models bring no other updates, and the remaining clients are too few for a sum."""
        needed = max(self.fewest, self.demanded, self._rules.min_clients)
        if not has_failed:
            self._repeaters.clear()
        if self._refused and self._repeaters and self._clients.total - len(self._repeaters) < needed:
            self._shifts_in_vain += 1
        else:
            self._shifts_in_vain = 0
        self.dead_end = ""
        if self._shifts_in_vain >= _SHIFTS_IN_VAIN:
            names = some([self._repeaters[seat] for seat in sorted(self._repeaters)])
            self.dead_end = (
                f"the update of {names} is the same from every model, and two masked sums with it could be subtracted"
            )

    def _is_short(self, node: Node, count: int) -> bool:
        """Whether a round with so many updates has lost the clients that `min_clients` asks for."""
        return count < self._rules.enough(self._clients.total) and self._clients.absences.below_minimum(node, count)

    def _check_size(self, state: SumSession[AggregatorT], fewest: Mapping[str, int], count: int) -> None:
        """See SumSession.check_size. Groups are counted together, once all are added."""
        if not self._rules.robust.groups and self._is_short(state.node, count):
            raise AggregationAborted(_below_minimum(count, self._rules))
        needed = max(fewest[each] for each in state.aggregator.roster.chosen(state.survivors))
        if count < needed:  # that peer would refuse, but the others could unmask its update without it
            raise AggregationAborted(f"{count} updates are left, and one of their peers asks for {needed}")

    async def _all_summed(self, node: Node, cohort: Cohort, request: Train, sent: Train) -> Collected:
        """Run the session of the cohort, or those of its groups. `sent`: what the clients train from."""
        if not self._rules.robust.groups:
            return await self._summed(node, cohort, sent)
        async with asyncio.TaskGroup() as tasks:
            summing = [tasks.create_task(self._summed(node, group, sent)) for group in self._groups(cohort)]
        return await self._joined(node, request, [task.result() for task in summing])

    def _shifted(self, round: int) -> Train:
        """Ask for updates from a slightly different model.

        Entries shrink. So a variance that has not become negative at the clients does not in the server's model either.
        """
        further = [self._spent_models] if self._spent_models > 1 else []
        rng = torch.Generator().manual_seed(seed_of(self._learner.seed, "shift", round, self._secrecy.run, *further))
        more = torch.rand(len(self._received), generator=rng)
        more[self._secrecy.strategy.down.sizes[MODEL] or len(more) :] = 0  # further parts may be counts or flags
        shifted = self._received * (1 - _SHIFT * more)
        sizes = [span.size for span in self._secrecy.strategy.down.spans]
        for tensor, drawn in zip(torch.split(shifted, sizes), torch.split(more, sizes), strict=True):
            if not tensor.any():
                tensor += _LEAST_SHIFT * drawn
        return Train(round, self._secrecy.strategy.down.tensors(shifted))

    async def _summed(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        """Run one session. If it fails, the result is empty and has the reason."""
        try:
            return await self._session(node, cohort, request)
        except (AggregationAborted, RemoteProtocolError) as error:
            return Collected(None, 0, 0, None, refused=isinstance(error, RemoteProtocolError), failure=str(error))

    def _groups(self, cohort: Cohort) -> list[Cohort]:
        """Divide a cohort into groups.

        If all clients are asked, the groups stay the same, because changing groups reveal more.
        """
        asked = [seat_of(peer) for peer in cohort.peers]
        own = [self._learner.seat] if cohort.own else []
        asks_all = self._rules.asked(self._clients.total) == self._clients.total
        dealt = self._clients.trainers if asks_all else (*own, *asked)
        group = group_numbers(dealt, self._rules, self._learner.seed)
        return [
            Cohort(
                tuple(peer for peer, seat in zip(cohort.peers, asked, strict=True) if group.get(seat) == number),
                cohort.own and group[self._learner.seat] == number,
                absent=tuple(seat for seat in cohort.absent if group[seat] == number),
            )
            for number in range(self._rules.robust.groups)
        ]

    async def _joined(self, node: Node, request: Train, found: list[Collected]) -> Collected:
        """Apply the robust rule to the means of the groups."""
        reducer = reducer_of(self._clients, range(len(found)), request)
        there = [each for each in found if each.mean is not None]
        failures = [each.failure for each in found if each.failure]
        reducer.refused = sum(each.refused for each in found)
        for rank, each in enumerate(found):
            if each.mean is not None:
                reducer.add(rank, each.mean, 1.0)
        try:
            mean = await reduced(reducer, self._secrecy.strategy.up.numel)
        except AggregationAborted as error:
            return Collected(None, 0, 0, None, failure="; ".join((*failures, str(error))))
        if mean is None:
            return Collected(None, 0, 0, None, failure="; ".join(failures))
        count = sum(each.count for each in there)
        if self._is_short(node, count):
            return Collected(None, 0, 0, None, failure=_below_minimum(count, self._rules))
        for failure in failures:
            node.emit(AggregationFailed(request.round + 1, failure))
        return Collected(
            mean,
            count,
            sum(each.num_examples for each in there),
            weighted_mean([(each.loss, each.count) for each in there]),
            tuple(sorted((one for each in there for one in each.contributions), key=lambda one: one.seat)),
            metrics={"clipped": max(each.metrics["clipped"] for each in there)},
            seats=frozenset(seat for each in there for seat in each.seats),
        )

    @abstractmethod
    async def _session(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        """Run a session and return the mean. Raises AggregationAborted or RemoteProtocolError if it fails."""

    async def _begin(self, node: Node, request: Train) -> AggregationSession:
        """Create a session for this round."""
        down = self._secrecy.strategy.down
        received = await offload(down.numel, down.vector, request.params)
        model = await self._learner.digest_of_sent(received, request.params)
        if self._clients.sites is not None:
            model = script_basis(self._secrecy.run, request.round, self._spent_models, model)
        nonce = session_nonce(signer_of(node))
        return AggregationSession(self._secrecy.run, request.round, nonce, model, self._secrecy.terms)

    def _members(self, node: Node, cohort: Cohort) -> list[Peer]:
        """The clients of a cohort. The server itself is a peer that is never linked."""
        return [*cohort.peers, Peer(node, node.id)] if cohort.own else list(cohort.peers)

    async def _ask[ReplyT: Message](
        self, node: Node, round: int, requests: Mapping[Peer, Request[ReplyT]], take: _Take[ReplyT], enough: int = 0
    ) -> None:
        """Run a stage of a session, until there are `enough` answers; see AskMembers.

        By default it waits for all remaining clients, since each lost one burdens the others.
        """
        await self._gather(node, round, requests, take, enough or len(requests), Replies)

    async def _gather[ReplyT: Message](
        self,
        node: Node,
        round: int,
        requests: Mapping[Peer, Request[ReplyT]],
        take: _Take[ReplyT],
        wanted: int,
        replies: Callable[[Node, Mapping[Peer, Request[ReplyT]], float], Replies[ReplyT]],
    ) -> None:
        """`_ask`, with the kind of `replies` that asks the clients other than the server's own."""
        own = next((peer for peer in requests if peer.id == node.id), None)
        others = {peer: each for peer, each in requests.items() if peer is not own}
        first = None if own is None else partial(self._ask_own, round, own, requests[own], take)
        asking = replies(node, others, self._clients.patience(node))
        await self._clients.gather(asking, node, round, lambda peer, reply, _: take(peer, reply), wanted, first)

    async def _enlist_sites(
        self, state: SumSession[AggregatorT], cohort: Cohort, enlist: Enlist, take: _Take[Keys], enough: int
    ) -> None:
        """The first stage in a script's course. Sites may enter the session late, or abstain."""

        async def admit(peer: Peer, keys: Keys) -> None:
            seat = seat_of(peer)
            if not self._clients.accepts_abstention(seat, abstains=isinstance(keys, Abstention)):
                state.peers[peer.id] = peer
                state.seats[peer.id] = seat
                await take(peer, keys)

        first = None
        if cohort.own:
            request = self._clients.to_seat(self._learner.seat, enlist)
            first = partial(self._ask_own, state.round, state.peers[state.node.id], request, admit)
        asking = await self._clients.asking_sites(cohort, enlist)
        await self._clients.gather(
            asking, state.node, state.round, lambda peer, keys, _: admit(peer, keys), enough, first
        )

    async def _ask_own[ReplyT: Message](
        self, round: int, own: Peer, request: Request[ReplyT], take: _Take[ReplyT]
    ) -> int:
        """Let the server's own client answer. Returns the number of usable answers."""
        member = self._clients.own
        assert isinstance(member, PledgedTrainer), "the server is in the cohort but does not train"
        try:
            await take(own, await self._clients.own_answer(own.node, member.answer(request, own)))
        except (P2pflError, ValueError) as error:
            self._clients.missed_own(own.node, round, error)
            return 0
        return int(self._learner.seat not in self._clients.abstained)

    async def _advertise(self, state: SumSession[AggregatorT], request: Train) -> None:
        """Collect the keys, and set the threshold and the size that the clients need."""
        joined: dict[str, Keys] = {}
        refusals: list[Peer] = []

        async def take(peer: Peer, keys: Keys) -> None:
            self._repeaters.pop(seat_of(peer), None)
            if isinstance(keys, Abstention):
                return
            # Empty keys refuse the model. The client has used it in a session that this server has forgotten in a
            # crash, or in an earlier run.
            if not keys.keys:
                self._is_model_spent = True
                self._refused = True
                refusals.append(peer)
                if keys.ignores_model:
                    self._repeaters[seat_of(peer)] = state.name_of(peer.id)
                return
            state.aggregator.enlist(peer.id, AdvertisedKeys(peer.id, keys.keys, keys.signature))
            joined[peer.id] = keys

        cohort = self._cohorts[state]  # it may have absent sites, which are not yet in the session
        enlist = Enlist(state.nonce, self._secrecy.run, request.round, self._clients.as_sent(request.params))
        enough = self._quorum_of(cohort)
        if self._clients.sites is None:
            await self._ask(state.node, state.round, self._clients.to_each(state.peers.values(), enlist), take, enough)
        else:
            await self._enlist_sites(state, cohort, replace(enlist, lost_sums=self._spent_models), take, enough)

        # A list that cannot give a sum is refused here, before any update leaves its client.
        self._check_refusals(state, joined, refusals)
        if (founders := self._clients.founders) is not None:
            members = await founders.choose(joined)
            joined = {each: keys for each, keys in joined.items() if each in members}
            state.aggregator.keep_only(members)
            state.needs_whole_list = founders.exchange.needs_whole_list(members)
        self._check_list(state.node, [keys.fewest for keys in joined.values()])

        if len(joined) <= MOST_COMPLETE:
            state.aggregator.threshold = self._threshold_of(state, joined)
        fewest = {each: keys.fewest for each, keys in joined.items()}
        state.check_size = partial(self._check_size, weakref.proxy(state), fewest)  # no reference cycle

    def _check_refusals(self, state: SumSession[AggregatorT], joined: Mapping[str, Keys], refusals: list[Peer]) -> None:
        """Report the clients that have refused the model. Raises AggregationAborted if it is spent for all."""
        have_all_repeated = all(seat_of(peer) in self._repeaters for peer in refusals)
        has_repeats = any(keys.is_repeat for keys in joined.values())
        if refusals and (has_repeats or not joined):  # the others' updates may be in that sum too
            if have_all_repeated:
                raise AggregationAborted("sites have made the same updates as from an earlier model")
            raise AggregationAborted("a sum from this model has been revealed before")
        for peer in refusals:
            reason = _IGNORES_MODEL if seat_of(peer) in self._repeaters else _HAS_REVEALED
            self._clients.missed(state.node, state.round, peer, AggregationAborted(reason), 0.0)

    def _threshold_of(self, state: SumSession[AggregatorT], joined: Mapping[str, Keys]) -> int:
        """The highest threshold that a client needs because of the hosts that it knows; 0 if none names hosts."""
        seats = {each: state.seats[each] for each in joined}
        resilience = self._secrecy.terms.resilience
        needed = (keys.hosts.threshold(seats, resilience) for keys in joined.values() if keys.hosts is not None)
        return max(needed, default=0)

    def _quorum_of(self, cohort: Cohort) -> int:
        """The number of keys that end the first stage of a cohort's session."""
        enough = self._rules.enough(self._clients.total)
        if self._rules.robust.groups:  # each group has its part of the quorum, and groups differ in size
            enough = enough * len(cohort) // self._rules.asked(self._clients.total)
        return min(enough, len(cohort))

    def _check_list(self, node: Node, needs: list[int]) -> None:
        """Raise AggregationAborted if these clients are too few, before any of them sends its update.

        `needs`: the fewest members that each accepts. If all available clients have answered and are still too few,
        another attempt would fail alike. Then `_shortage` makes `collect` wait for one more client.
        """
        have_all_answered = len(needs) == self._clients.available(node)
        may_grow = self._secrecy.opening is not None or len(needs) < self._clients.total
        fewest = self.fewest
        self.demanded = min(needs, default=0)
        if any(needs) and may_grow and not self._can_be_summed(needs):
            fewest = max(fewest, *needs)
            if have_all_answered:
                self._shortage = f"a sum needs {fewest} peers, by the course or by a site's policy"
        if len(needs) < fewest or self._shortage:
            raise AggregationAborted(f"a sum needs {fewest} updates, and only {len(needs)} can be had")

    def _can_be_summed(self, needs: list[int]) -> bool:
        """Whether enough of these clients accept a sum of all that do. `needs`: the fewest members for each."""
        willing = sorted(needs)
        # Without the most demanding client the sum is smaller, which may put off the next one.
        while willing and willing[-1] > len(willing):
            willing.pop()
        if len(willing) < self.fewest:
            return False
        return len(willing) >= plan(len(needs), self._secrecy.terms.resilience).threshold

    async def _collected(
        self, state: SumSession[AggregatorT], total: WordSource, hashes: Mapping[str, bytes]
    ) -> Collected:
        """The result of a session. `hashes`: of what each client has sent, by its id."""
        secrecy = self._secrecy
        members = len(state.survivors)
        seats = state.seats
        session = state.aggregator.session
        ranges = state.aggregator.roster.ranges
        mean = await secrecy.mean(total, members, session, ranges, secrecy.strategy.reference(self._received))
        weight = round(mean.weight) if self._clients.sites is None else mean.weight  # a script's may be a fraction
        senders = sorted(hashes, key=seats.__getitem__)
        contributions = (Contribution(seats[each], each, hashes[each].hex(), 1.0) for each in senders)
        return Collected(
            torch.from_numpy(mean.vector),
            members,
            weight if secrecy.terms.most_examples else 0,
            mean.loss,
            tuple(contributions) if self._clients.certify else (),
            metrics={"clipped": mean.clipped},
            seats=frozenset(seats[each] for each in state.aggregator.roster.chosen(state.survivors)),
        )


def _below_minimum(count: int, rules: RoundRules) -> str:
    return f"it has {count} updates, and course.min_clients is {rules.min_clients}"


class MaskedAggregation(SecureAggregation[Aggregator]):
    """The clients mask their updates."""

    session_type = MaskedSum
    fetches_pieces = True
    """Whether large updates come in pieces. It must match the clients' `uploads_in_pieces`."""
    recipe: Recipe | None = None
    """The recipe by which other peers get the last mean, if it was added by slices."""
    _slicing: Slicing | None = None

    async def _session(self, node: Node, cohort: Cohort, request: Train) -> Collected:
        session = await self._begin(node, request)
        aggregator = Aggregator(session, self._secrecy.strategy.up.numel, signer_of(node).verifies)
        members = self._members(node, cohort)
        state = self.session_type(node, aggregator, members, partial(self._ask, node, request.round))
        state.slicing = self._slicing
        state.add_uploads = self._add_uploads if self.fetches_pieces else None
        state.check_survivors = partial(self._check_survivors, aggregator, state.seats)
        self._cohorts[state] = cohort
        await self._advertise(state, request)
        try:
            total = await state.total()
        finally:
            # A session that fails while its masks come off has spent the model all the same.
            self._is_model_spent |= state.is_revealing
            self._report_culprits(state)
        for peer in state.of(aggregator.survivors - aggregator.culprits.keys()):
            self._clients.welcome(node, peer, state.round)
        self.recipe = state.recipe
        return await self._collected(state, total, aggregator.masked)

    async def _add_uploads(self, state: MaskedSum, requests: Mapping[Peer, Mask]) -> None:
        """Add large updates in pieces. If one breaks off, the others are fetched again; see uploads.py."""
        aggregator = state.aggregator
        while True:  # each pass has fewer clients than the one before
            uploads = Uploads(aggregator, state.node, self._clients.own)
            replies = partial(UploadReplies, uploads)
            await self._gather(state.node, state.round, requests, uploads.accept, len(requests), replies)
            if uploads.is_sum_whole:
                return
            state.check_whole(aggregator.masked)  # before the others travel again in vain
            aggregator.check_losses()
            requests = {peer: each for peer, each in requests.items() if peer.id in aggregator.masked}
            aggregator.start_over()

    async def _check_survivors(
        self, aggregator: Aggregator, seats: Mapping[str, int], survivors: Collection[Peer]
    ) -> None:
        """With patience, raise AggregationAborted if a site was lost, so that the next attempt waits for it."""
        sites = self._clients.sites
        if sites is None or not sites.hooks.patience:
            return
        dropped = {seats[each] for each in aggregator.roster.peers} - set(map(seat_of, survivors))
        may_retry = self._patient_retries < _PATIENT_RETRIES or math.isinf(sites.hooks.patience)
        if may_retry and dropped & sites.relinked():  # one that has kept its link would fail again
            self._patient_retries += 1
            raise AggregationAborted("a site was lost before the sum was unmasked")

    def _report_culprits(self, state: MaskedSum) -> None:
        """Name the senders of wrong shares. If they have cost the sum, the next rounds do without them."""
        for peer_id, what in state.aggregator.culprits.items():
            if peer_id in state.seats:  # a lost dealer in another leader's sum may have no seat any more
                missing = UpdateMissing(state.round + 1, state.name_of(peer_id), what, "failed")
                self._clients.blame(state.node, state.seats[peer_id], missing, must_stay_out=state.is_spoilt)
