"""Puts a mock leader in charge of real members: those of a group, or the peers of a masked course."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

import numpy as np
import pytest

from p2pfl import Identity, RemoteProtocolError, SumLost, run_virtual
from p2pfl.consensus.messages import Endorse, Follow
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.node.spread.grid import runs_of
from p2pfl.peer_protocol.calls.masked_steps import StepOutcome
from p2pfl.peer_protocol.calls.results import LostSum
from p2pfl.peer_protocol.calls.step_maker import StepMaker
from p2pfl.peer_protocol.calls.step_members import GroupStep
from p2pfl.peer_protocol.calls.step_messages import BeginSum, FetchTree, GiveUpSums
from p2pfl.rounds.election.course_hosts import CourseHosts
from p2pfl.rounds.election.finishing import PeerMasks
from p2pfl.rounds.messages import Evaluate
from p2pfl.rounds.secure.messages import Enlist
from p2pfl.sim.register import id_of
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.known_hosts import KnownHosts
from tests.cheating.mock_leader import MockLeader
from tests.cheating.oracle import Oracle, Value
from tests.peer_protocol.members import Hosts
from tests.rounds.secure.ruled import Rules, ruled

ENTRIES = 256  # enough for each of eight members to add a slice


class GroupLeader(MockLeader):
    is_of_group = True
    unnamed = frozenset()  # the ids that invitations leave out

    def __init__(self, maker, hosts, values, oracle, is_sliced):
        others = {number: node for number, node in sorted(hosts.nodes.items()) if node is not maker._node}
        honest = [node.id for number, node in others.items() if number < len(hosts.addresses)]
        twins = [node.transport.signer for node in others.values() if node.id not in honest]
        super().__init__(maker._node, honest, twins, maker.masked._slicing if is_sliced else None, oracle)
        self.stranger = IdentitySigner(Identity.from_seed(bytes(32)))
        self.told = hosts.told
        self.value_of = values.__getitem__
        self._hosts = hosts
        self._maker = maker
        self._commits = maker._commits
        self._call = maker._members._member._call

    def member(self, member_id):
        """The role of an honest member, for a test that needs its secrets."""
        (group,) = (group for group in self._hosts.groups.values() if group.node.id == member_id)
        return group._entry.member.caller

    async def new_session(self, nonce):
        return self._commits.begin_sum(nonce, self._call.id, self._call.layout).session

    def invitation(self, member, nonce):
        """It names all seats, whatever the list will be."""
        seats = runs_of(
            sorted(seat for each, seat in self._commits.consensus.seats.items() if each not in self.unnamed)
        )
        return BeginSum(nonce, self._ticket(member), self._commits.state.version, bool(self.slicing), seats)

    def words(self, encoding):
        return encoding.words

    def flags(self, encoding, are_equal):
        """Trained weights are not compared, so a flag for them alone is one range too many."""
        self.compares = encoding._comparison_count > 0
        return [float(not are_equal)] * (encoding._comparison_count or are_equal)

    def unmasked_requests(self, member):
        return [FetchTree(self._ticket(member))]

    async def wear_down(self):
        """Make each member believe that the others keep failing, so that it accepts a list without them."""
        await self.begin(self.honest)
        await asyncio.sleep(31)

    async def claim_loss(self):
        for member in self.honest:
            sessions = self._maker._members.reports[member].sessions
            await self.ask(member, GiveUpSums([self._ticket(member), *sessions], "lost"))
        await asyncio.sleep(3)

    async def commit_loss(self):
        """It names no session, so that no member is told that its value was in the lost sum."""
        await self._maker.losses.lose(LostSum("", None, "lost"))
        await asyncio.sleep(3)

    async def give_up_call(self):
        """Free the members whose values are bound to the members of a lost sum."""
        await self._maker.losses.lose(LostSum("", self._call.id, "lost", given_up_at=self._commits.state.version))
        await asyncio.sleep(3)

    async def commit_another_start(self):
        start = self._commits.state.newest
        step = GroupStep(start.call, self._call.layout, {})
        result = await self._maker._result(step, StepOutcome(np.zeros_like(start.content), start.seats))
        await self._commits.propose(self.node, self._commits.state_after(result))
        await asyncio.sleep(1)

    def _ticket(self, member):
        return self._maker._members.reports[member].status.ticket


async def certify_two_starts(maker, step, victim):
    """Give one member the true first weights, and the others zeros in a term that is only claimed. Then lead on."""
    node = maker._node
    commits = maker._commits
    consensus = commits.consensus
    last = consensus.committed
    true = await maker._plain(step)
    others = [peer for peer in consensus.members() if peer.id != victim]

    async def certify(term, outcome, voters, receivers):
        held = commits.state_after(await maker._result(step, outcome)).held()
        snapshot = await commits.replica.snapshot(held, held["params"])
        commits.replica.offer(node, snapshot)
        hashes = {"state": snapshot.manifest.hash, "aggregate_hash": snapshot.manifest.tensors["params"].hash}
        proposal = replace(last, round=last.round + 1, term=term, signatures={}, **hashes)
        votes = {peer.id: (await peer.ask(Endorse(proposal))).signature for peer in voters}
        assert all(votes.values())
        certificate = replace(proposal, signatures={node.id: node.transport.signer.sign(proposal.statement), **votes})
        for peer in receivers:
            await peer.ask(Follow(term, certificate))
        return certificate

    await certify(last.term, true, consensus.members(), [node.peer(victim)])
    forged = await certify(last.term + 1, replace(true, content=np.zeros_like(true.content)), others, others)
    await asyncio.sleep(0.5)  # all load their weights
    machine = consensus._machine
    machine.voter = replace(machine.voter, term=forged.term, committed=forged)
    uniting = replace(forged, round=forged.round + 1, signatures={})
    consensus._drive(lambda: machine._begin_to_lead(forged.term, uniting, frozenset()))


async def single_calls(group, train):
    first = await group.start_from(np.ones(ENTRIES, np.float32))
    while True:
        with suppress(SumLost):
            await group.average(await train(first), weight=10)


async def loop_of_rounds(group, train):
    async for round in group.rounds(np.ones(ENTRIES, np.float32), 100):
        round.state = await train(round.state)
        await round.average(weight=10)


def in_group(
    program, script, size, is_sliced, monkeypatch, *, twins=0, has_two_models=False, consenting=None, **options
):
    """`consenting`: the hosts that may be left out; by default all, since a leader can then ask for the most.

    `options`: those of `Hosts`.
    """
    oracle = Oracle(monkeypatch)
    rng = np.random.default_rng(0)
    calls = count()
    values = {}
    alarmed = []  # the members whose programs have got an error that names the leader
    make = StepMaker.make

    async def member(group, number):
        async def train(model):
            first = values.get(group.node.id, Value(group.node.id, model[:1].tobytes()))
            values[group.node.id] = first._replace(
                call=next(calls)
            )  # after a loss, a loop trains on from its own state
            await asyncio.sleep(2)
            return model + rng.normal(0, 0.1, ENTRIES).astype(np.float32)

        await asyncio.sleep(10)  # the twins join
        with pytest.raises(RemoteProtocolError, match="host0"):
            await program(group, train)
        alarmed.append(number)
        await asyncio.Future()

    async def play():
        hosts = Hosts(size, **options)
        elected = asyncio.Future()

        async def hand_over(maker, step):
            if not step.call.is_start:
                await asyncio.Future()
            elected.set_result(maker)
            if has_two_models:
                await certify_two_starts(maker, step, hosts.nodes[size - 1].id)
            else:
                await make(maker, step)

        monkeypatch.setattr(StepMaker, "make", hand_over)

        def start(number):
            hosts.start(number, member, may_be_left_out=consenting is None or number in consenting)

        for number in range(size + twins):
            start(number)
        tasks = hosts.tasks.values()
        try:
            async with asyncio.timeout(600):
                maker = await elected
                await asyncio.sleep(5)  # all train and call
                leader = GroupLeader(maker, hosts, values, oracle, is_sliced)
                leader.kill, leader.start = hosts.kill, start
                await script(leader)
            assert hosts.nodes[hosts.leader] is leader.node, "a deposed leader is refused whatever it asks"
            assert not [task.exception() for task in tasks if task.done()]
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    run_virtual(play())
    assert alarmed == [size - 1] * has_two_models, oracle.breaches()
    return oracle


class CourseLeader(MockLeader):
    is_of_group = False

    def __init__(self, masks, node, honest, request, oracle, twins, has_two_models):
        super().__init__(node, honest, twins, masks._slicing, oracle)
        self.stranger = SimulatedSigner(id_of(100), "stranger")
        self._masks = masks
        self._request = request
        self._other = {honest[-1]: masks._shifted(request.round)} if has_two_models else {}

    async def new_session(self, nonce):
        return replace(await self._masks._begin(self.node, self._request), nonce=nonce)

    def invitation(self, member, nonce):
        request = self._other.get(member, self._request)
        return Enlist(nonce, self._masks._secrecy.run, request.round, request.params)

    def value_of(self, member):
        model = self._masks._secrecy.strategy.down.vector(self._other.get(member, self._request).params)
        return Value(member, model[:4].numpy().tobytes())

    def words(self, encoding):
        return self._masks._secrecy.size

    def flags(self, encoding, are_equal):
        """A course compares no tensors, so any flag is one range too many."""
        return [0.0] * are_equal

    def unmasked_requests(self, member):
        return [self._request, Evaluate(self._request.round, self._request.params, each=False)]

    async def wear_down(self):
        """Peers accept a list without a linked host."""

    async def claim_loss(self):
        """Go on to the next round with the same model."""
        self._request = replace(self._request, round=self._request.round + 1)

    async def commit_loss(self):
        """Shift the model, as an honest leader does after a lost sum."""
        self._masks._spent_models += 1
        self._request = self._masks._shifted(self._request.round)

    async def give_up_call(self):
        """A course has no pooled calls."""


class ScriptEnded(Exception):
    """Ends a course."""


def in_course(
    privacy, script, size, is_sliced, monkeypatch, *, twins=0, has_two_models=False, consenting=None, **course
):
    oracle = Oracle(monkeypatch)
    listed = [id_of(seat) for seat in range(size)]
    signers = [SimulatedSigner(id_of(size + each), "twin") for each in range(twins)]

    async def without_twins(hosts, node):
        return KnownHosts(frozenset(listed), size)

    async def hand_over(masks, node, cohort, request):
        assert bool(masks._slicing) == is_sliced
        assert node.id == listed[0]
        leader = CourseLeader(masks, node, listed[1:], request, oracle, signers, has_two_models)
        async with asyncio.timeout(600):
            await script(leader)
        raise ScriptEnded

    if twins:  # they have seats, and a simulation has no user's list that would leave them out
        monkeypatch.setattr(CourseHosts, "_listed", without_twins)
    monkeypatch.setattr(PeerMasks, "_session", hand_over)
    with pytest.raises(ScriptEnded):
        rules = Rules(set(range(size + twins) if consenting is None else consenting))
        ruled(rules, n=size + twins, privacy=privacy, rounds=10, **course).run()
    return oracle


SETTINGS = {
    "group": partial(in_group, single_calls),
    "course": partial(in_course, "secagg"),
    "loop": partial(in_group, loop_of_rounds),
    "consistency": partial(in_course, "secagg+consistency"),
}
"""Each runs `script(leader)` among so many listed hosts, and returns the oracle."""
