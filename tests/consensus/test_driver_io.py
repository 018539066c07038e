"""One driver serves its machine, among peers that are played by hand. Whole worlds: test_driver.py."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from p2pfl.consensus.driver import ConsensusDriver, Deposed
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.messages import Consult, Endorse, Endorsed, Follow, Leadership, Promised, Stand, VoterState
from p2pfl.consensus.voter import Voter
from p2pfl.errors import ConfigError, CourseError, JournalError, LinkClosed, P2pflError, RemoteError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import HandlerFailed
from p2pfl.node.node import Node
from p2pfl.sim.signer import SimulatedSigner
from tests.consensus.certificates import RUN, certificate, committed, named, peer, sign
from tests.node.kit import Log, until


class Puppet:
    """A voter that agrees to everything, after `seconds`."""

    def __init__(self, signs_as):
        self.signs_as = signs_as
        self.seconds = 0
        self.endorsing = 0
        self.failures = 0  # of its next endorsements

    @Consult.handler
    async def consult(self, request: Consult, peer) -> VoterState:
        return VoterState(1, 0)

    @Follow.handler
    async def follow(self, request: Follow, peer) -> VoterState:
        return VoterState(1, 0)

    @Stand.handler
    async def stand(self, request: Stand, peer) -> Promised:
        return Promised()

    @Endorse.handler
    async def endorse(self, request: Endorse, peer) -> Endorsed:
        if self.failures:
            self.failures -= 1
            raise JournalError("the disk is full")
        self.endorsing += 1
        try:
            await asyncio.sleep(self.seconds)
        finally:
            self.endorsing -= 1
        return Endorsed(sign(self.signs_as, request.certificate))


class Stage:
    """A driver whose writes take `seconds`, with puppets in the other seats."""

    def __init__(self, seat, others, restored, is_open):
        self.seat = seat
        self.seconds = 0.1
        self.written = []
        self.failing = ""
        self.driver = ConsensusDriver(RUN, seat, (0, 1, 2), self.keep, self.hold, restored, is_open=is_open)
        self.puppets = {other: Puppet(other) for other in others}
        network = self.network = MemoryNetwork()
        self.node = node_of(seat, network, self.driver)
        self.nodes = {other: node_of(other, network, each, peers=[peer(seat)]) for other, each in self.puppets.items()}

    async def keep(self, state):
        await self.write("vote", Voter.restored(RUN, state))

    async def hold(self, certificate, source):
        await self.write("state", source and source.seat)

    async def write(self, kind, content):
        await asyncio.sleep(self.seconds)
        if self.failing == kind:
            raise JournalError("the disk is full")
        self.written.append((kind, content))

    def ask(self, sender, request):
        return self.nodes[sender].at(self.seat).ask(request)


def node_of(seat, network, *roles, **options):
    transport = network.transport(peer(seat), signer=SimulatedSigner(peer(seat)))
    return Node(*roles, transport=transport, listen=peer(seat), seat=seat, **options)


@asynccontextmanager
async def staged(seat, others, voter=None, *, is_open=False):
    stage = Stage(seat, others, voter and voter.state(), is_open)
    async with AsyncExitStack() as stack:
        for node in (stage.node, *stage.nodes.values()):
            await stack.enter_async_context(node)
        await until(lambda: all(each.at(seat) and stage.node.at(other) for other, each in stage.nodes.items()))
        stage.log = Log(stage.node)
        stage.running = asyncio.create_task(stage.driver.run(stage.node))
        await asyncio.sleep(0.1)
        yield stage
        stage.driver.adjourn()
        await stage.running


async def cancel(task):
    task.cancel()
    await asyncio.wait([task])


async def test_an_answer_leaves_after_the_state_and_the_vote_are_written():
    async with staged(1, [0, 2]) as stage:
        assert await stage.ask(0, Endorse(certificate())) == Endorsed(sign(1, certificate()))
        assert stage.written == [("state", 0), ("vote", Voter(RUN, accepted=certificate()))]
        assert stage.driver.endorsed == certificate() and stage.driver.committed is None
        assert LeaderElected(1, 0) in [event for _, event in stage.log.events]


async def test_the_writes_of_a_vote_wake_the_node_once():
    async with staged(1, [0, 2]) as stage:
        await stage.ask(0, Follow(1, None))
        looked = stage.node.changes
        await stage.ask(0, Endorse(certificate()))
        assert stage.node.changes == looked + 1


async def test_a_new_leader_is_news_before_its_state_has_come():
    async with staged(1, [0, 2]) as stage:
        stage.seconds = 10
        following = asyncio.create_task(stage.ask(2, Follow(2, committed(term=2))))
        async with asyncio.timeout(1):
            await stage.driver.obey(stage.node.at(2))
        assert not stage.written
        await following


@pytest.mark.parametrize("failing", ["state", "vote"])
async def test_a_failed_write_fails_its_request_or_call_and_not_the_next(failing):
    async with staged(0, [1, 2]) as stage:
        stage.failing = failing
        with pytest.raises(JournalError):
            await stage.driver.certify(stage.node, certificate())
        with pytest.raises(JournalError):
            await stage.driver.learn(committed(), stage.node.at(1))
        with pytest.raises(RemoteError):
            await stage.ask(1, Endorse(certificate(term=2)))
        assert stage.driver.endorsed is None and stage.driver.committed is None
        stage.failing = ""
        assert await stage.driver.certify(stage.node, certificate()) == stage.driver.committed


async def test_a_needed_voter_whose_answer_fails_is_asked_again_in_the_same_term():
    async with staged(0, [1]) as stage, asyncio.timeout(10):
        stage.puppets[1].failures = 2
        assert (await stage.driver.certify(stage.node, certificate())).signatures.keys() == {peer(0), peer(1)}
        assert stage.puppets[1].failures == 0 and stage.driver.leadership == Leadership(1, 0)


async def test_a_cancelled_request_gives_up_its_state_but_not_its_vote():
    async with staged(1, [0, 2]) as stage:
        await stage.ask(0, Follow(1, None))
        stage.seconds = 10
        for seconds, accepted in ((5, None), (15, certificate())):
            asking = asyncio.create_task(stage.ask(0, Endorse(certificate())))
            await asyncio.sleep(seconds)
            await cancel(asking)
            await asyncio.sleep(30)
            assert stage.driver.endorsed == accepted
        assert [kind for kind, _ in stage.written] == ["state", "vote"]


async def test_a_cancelled_proposal_is_pending_and_slow_voters_are_not_waited_for():
    async with staged(0, [1, 2]) as stage:
        stage.puppets[1].seconds = 10
        stage.puppets[2].seconds = 1000
        proposing = asyncio.create_task(stage.driver.propose(stage.node, "model", "state", certificate().contributions))
        await asyncio.sleep(5)
        assert [what for what, _ in stage.node.waits() if "1 more signatures of voters, to commit" in what]
        await cancel(proposing)
        assert stage.driver.pending == certificate(model="model", state="state")
        assert set((await stage.driver.certify(stage.node, stage.driver.pending)).signatures) == set(named(0, 1))
        await asyncio.sleep(1)
        assert stage.puppets[2].endorsing == 0 and not stage.node.waits()


async def test_a_signature_of_another_is_a_violation():
    async with staged(0, [1]) as stage:
        stage.puppets[1].signs_as = 2
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(3):
                await stage.driver.certify(stage.node, certificate())
        assert stage.driver.committed is None and stage.node.violations >= 2


async def test_the_answer_of_a_peer_that_has_changed_its_seat_does_not_count():
    async with staged(0, [1, 2]) as stage:
        stage.puppets[1].seconds = 1
        stage.puppets[2].seconds = 1000
        proposing = asyncio.create_task(stage.driver.certify(stage.node, certificate()))
        await asyncio.sleep(0.5)
        await stage.nodes[1].members.announce(seat=5)
        await asyncio.sleep(5)
        assert stage.driver.committed is None
        await cancel(proposing)


async def test_it_obeys_only_the_leader_and_campaigns_soon_after_its_loss():
    async with staged(1, [0, 2]) as stage:
        await stage.ask(0, Follow(1, None))
        await stage.driver.obey(stage.node.at(0))
        with pytest.raises(CourseError):
            await stage.driver.obey(stage.node.at(2))
        await stage.nodes[0].stop()
        await asyncio.sleep(0.95)
        assert stage.driver.leadership is None and [each.seat for each in stage.driver.members()] == [2]
        await asyncio.sleep(0.7)
        assert stage.driver.leadership == Leadership(2, 1) and await stage.driver.elected(stage.node) == 2


async def test_the_work_of_a_leader_ends_with_its_term_and_passes_on_its_errors():
    async def fail(error):
        raise error

    async with staged(0, [1, 2]) as stage:
        await stage.driver.while_leading(stage.node, fail(Deposed("over")))
        with pytest.raises(JournalError):
            await stage.driver.while_leading(stage.node, fail(JournalError("full")))
        asyncio.get_running_loop().call_later(1, stage.driver.resign)
        async with asyncio.timeout(1.5):
            await stage.driver.while_leading(stage.node, asyncio.sleep(100))


@pytest.mark.slow
async def test_a_second_run_only_waits_for_the_first():
    async with staged(0, [1, 2]) as stage:
        stage.driver.resign()
        second = asyncio.create_task(stage.driver.run(stage.node))
        await asyncio.sleep(0.5)
        assert not second.done() and not stage.driver.leads
        await cancel(second)
        third = asyncio.create_task(stage.driver.run(stage.node))
        await until(lambda: stage.driver.leads)
        assert not third.done()
    await until(third.done)
    assert not stage.driver.leads


async def test_a_newcomer_gets_its_seat_with_the_next_round():
    last = committed(voters=named(0, 1, 2), seats=named(0, 1, 2))
    async with staged(0, [1, 2], Voter(RUN, committed=last), is_open=True) as stage:
        await asyncio.sleep(1)
        admitting = asyncio.create_task(stage.driver.admit("new"))
        async with asyncio.timeout(1):
            while not stage.driver.has_changes:
                await stage.node.change()
        assert not admitting.done()
        await stage.driver.propose(stage.node, "model", "state")
        assert await admitting == stage.driver.seats["new"] == 3


async def test_in_an_open_group_a_request_may_come_just_before_the_seat_of_its_sender():
    async with staged(1, [0], is_open=True) as stage, node_of(9, stage.network, peers=[peer(1)]) as newcomer:
        await newcomer.members.announce(run="another")
        await stage.node.members.announce(run=RUN)
        await until(lambda: stage.node.members.get(peer(9)) and stage.node.at(9) is None)
        asking = asyncio.create_task(newcomer.peer(peer(1)).ask(Consult(1, 0)))
        await asyncio.sleep(1)
        await newcomer.members.announce(run=RUN)
        assert await asking == VoterState(1, 0) and stage.node.violations == 0


async def test_it_dials_the_members_that_it_hears_of():
    async with staged(1, [0]) as stage, node_of(2, stage.network, Puppet(2), peers=[peer(0)]):
        await until(lambda: stage.node.at(2))


@pytest.mark.parametrize("motion", [Consult(1, 0), Follow(5, None), Stand(5, 0), Endorse(certificate(term=5))])
async def test_strangers_have_no_say(motion):
    async with staged(1, [0, 7]) as stage:
        with pytest.raises(P2pflError):
            await stage.ask(7, motion)
        assert stage.node.violations == 1 and not stage.written and stage.driver.leadership is None


async def test_a_transport_that_cannot_sign_is_refused():
    node = Node(transport=MemoryNetwork().transport("a"))
    with pytest.raises(ConfigError, match="cannot sign"):
        await Stage(0, [], None, is_open=False).driver.run(node)


@pytest.mark.parametrize("kind", [Follow, Endorse])
async def test_a_leader_that_falls_silent_during_a_download_is_no_failure_of_its_follower(kind, caplog):
    async def fall_silent(*_):
        raise LinkClosed("a member has not shown in time who has voted")

    async with staged(1, [0, 2]) as stage:
        stage.write = fall_silent
        request = Follow(1, committed(0)) if kind is Follow else Endorse(certificate(0))
        with pytest.raises(RemoteError, match="could not be fetched"):
            await stage.ask(0, request)
        assert not [event for _, event in stage.log.events if isinstance(event, HandlerFailed)]
    assert not caplog.records
