"""A long request reaches all members intact, whatever those do that should pass it on."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace

import pytest

from p2pfl.errors import LinkError, RemoteError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.spread import spreader
from p2pfl.node.spread.grid import SpreadGrid, numbers_in
from p2pfl.node.spread.pieces import FetchPieces, RequestPiece, SpreadNotice, piece_body
from p2pfl.node.spread.spreader import Spreader
from p2pfl.sim.register import Register
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.node.kit import QUIET
from tests.peer_protocol.members import all_of

HOP = 0.01
SEATS = 11
SIZE = 40_000


class Heard(Message, reveals=Reveals.NOTHING):
    pass


class Speech(Request[Heard], reveals=Reveals.DIGESTS):
    text: str
    numbers: Tensors


class SpreadSpeech(Request[Heard], reveals=Reveals.DIGESTS):
    notice: SpreadNotice


def speech(letter="a", size=SIZE):
    return Speech(letter * size, Tensors((TensorSpec("n", "u8", (3,)),), (memoryview(b"123"),)))


class Listener:
    """A member with its node's tap."""

    def __init__(self):
        self.spreader = Spreader(self)
        self.heard = []
        self.sent = []

    def members(self):
        return [peer for peer in self.node.peers if peer.seat < SEATS]

    async def asker(self, peer):
        return require_seat(peer, *range(SEATS))

    @SpreadSpeech.handler
    async def listen(self, request: SpreadSpeech, peer: Peer) -> Heard:
        self.heard.append(await self.spreader.gather(Speech, request.notice, peer))
        return Heard()

    def sending(self, peer, body):
        self.sent.append((peer, body))

    def received(self, peer, content):
        pass

    @property
    def copies(self):
        return sum(body.bulk for _, body in self.sent) / SIZE


async def ask_unless_lost(peer, notice):
    with suppress(LinkError):
        await peer.ask(SpreadSpeech(notice))


class Hall:
    """Seat 0 leads. The last node is linked to all, but is no member."""

    def __init__(self, network, everybody):
        self.network = network
        self.leader, *self.listeners, self.outsider = everybody

    async def say(self, request, disturb=lambda grid: None):
        """Returns the seconds until all have answered, or failed."""
        began = asyncio.get_running_loop().time()
        with self.leader.spreader.spread(request, self.leader.members()) as notices:
            notice = next(iter(notices.values()))
            disturb(SpreadGrid(numbers_in(notice.seats), notice.hash))
            await all_of(*(ask_unless_lost(peer, notice) for peer in notices))
        return asyncio.get_running_loop().time() - began

    def at(self, seat):
        return self.listeners[seat - 1]

    @property
    def fetches(self):
        return sum(body.tag == FetchPieces.tag for each in self.listeners for _, body in each.sent)


@pytest.fixture(autouse=True)
def small_groups_spread(monkeypatch):
    monkeypatch.setattr(spreader, "SPREAD_FROM_RECEIVERS", 4)


@asynccontextmanager
async def hall():
    network = MemoryNetwork(delay=lambda *_: HOP)
    register = Register(SEATS + 1)
    everybody = [Listener() for _ in range(SEATS + 1)]
    async with AsyncExitStack() as stack:
        for seat, each in enumerate(everybody):
            members = register.membership(seat)
            transport = network.transport(members.own.id)
            node = Node(
                each, each.spreader, transport=transport, listen=members.own.id, members=members, settings=QUIET
            )
            each.node = await stack.enter_async_context(node)
            await node.meet(range(seat))
            node.dispatch.tap = each
        await asyncio.sleep(1)
        yield Hall(network, everybody)


def change_pieces(monkeypatch, member, change):
    """Let a member pass on what `change` makes of each piece; nothing for None."""
    tell = spreader.tell_if_ready

    def changed(peer, body):
        if peer.node is not member.node:
            tell(peer, body)
        elif (content := change(bytes(body.buffers[0]))) is not None:
            piece = spreader.decode(RequestPiece, body.content)
            tell(peer, piece_body(piece.hash, piece.number, memoryview(content), body.reveals))

    monkeypatch.setattr(spreader, "tell_if_ready", changed)


@pytest.mark.slow
async def test_the_leader_sends_one_copy_and_it_costs_two_more_hops():
    async with hall() as there:
        assert await there.say(speech()) == pytest.approx(4 * HOP)
        assert all(each.heard == [speech()] for each in there.listeners)
        assert there.leader.copies == pytest.approx(1, rel=0.01)
        assert sum(each.copies for each in there.listeners) == pytest.approx(SEATS - 2, rel=0.01)
        assert not there.fetches and not there.outsider.spreader._early


async def test_pieces_are_recorded_as_their_request():
    async with hall() as there:
        await there.say(speech())
        assert {body.reveals for each in there.listeners for _, body in each.sent if body.bulk} == {Reveals.DIGESTS}


async def test_a_member_whose_policy_bars_the_request_passes_nothing_on():
    async with hall() as there:
        there.at(3).node.dispatch.barred = {Reveals.DIGESTS}
        await there.say(speech())
        assert all(each.heard == [speech()] for each in there.listeners)
        assert not there.at(3).copies


@pytest.mark.slow
@pytest.mark.parametrize(("receivers", "size"), [(3, SIZE), (10, 100), (10, spreader.MAX_SPREAD_BYTES)])
async def test_few_members_and_short_or_huge_requests_are_asked_directly(receivers, size):
    async with hall() as there:
        with there.leader.spreader.spread(speech(size=size), there.leader.members()[:receivers]) as notices:
            assert not notices and not there.leader.sent


@pytest.mark.slow
@pytest.mark.parametrize("is_head", [True, False])
@pytest.mark.parametrize(
    "change", [lambda _: None, lambda piece: bytes(len(piece)), lambda piece: piece[1:]], ids=["hung", "lies", "short"]
)
async def test_the_leader_makes_up_for_a_bad_member_and_nobody_is_blamed(monkeypatch, change, is_head):
    async with hall() as there:

        def disturb(grid):
            seat = grid.heads[0] if is_head else next(seat for seat in range(1, SEATS) if seat not in grid.heads)
            change_pieces(monkeypatch, there.at(seat), change)

        assert await there.say(speech(), disturb) < 1.5
        assert all(each.heard == [speech()] for each in there.listeners)
        assert there.fetches
        assert not any(each.node.violations for each in (there.leader, *there.listeners))


@pytest.mark.slow
async def test_a_hung_member_is_waited_for_once_and_is_trusted_again_when_it_sends(monkeypatch):
    async with hall() as there:
        with monkeypatch.context() as patch:
            change_pieces(patch, there.at(3), lambda _: None)
            assert await there.say(speech()) > 0.5
            assert await there.say(speech()) < 0.1
        await there.say(speech())
        before = there.fetches
        await there.say(speech())
        assert there.fetches == before


async def test_a_hung_member_uses_up_only_a_part_of_a_short_deadline(monkeypatch):
    async with hall() as there:
        for each in there.listeners:
            each.spreader.deadline_seconds = 0.4
        change_pieces(monkeypatch, there.at(3), lambda _: None)
        assert await there.say(speech()) < 0.2


async def test_a_head_that_dies_holds_up_the_others_only_briefly():
    async with hall() as there:
        assert await there.say(speech(), lambda grid: there.network.kill(there.at(grid.heads[0]).node.id)) < 1
        assert sum(each.heard == [speech()] for each in there.listeners) == SEATS - 2


async def test_members_without_links_to_each_other_do_not_wait():
    async with hall() as there:
        for other in there.listeners[1:]:
            there.network.partition(there.at(1).node.id, other.node.id)
            there.network.cut(there.at(1).node.id, other.node.id)
        await asyncio.sleep(1)
        assert await there.say(speech()) < 0.1
        assert all(each.heard == [speech()] for each in there.listeners)


async def test_pieces_may_come_before_their_notice():
    async with hall() as there:

        def disturb(grid):
            seat = next(seat for seat in range(1, SEATS) if seat not in grid.heads)
            there.network.lag(there.leader.node.id, there.at(seat).node.id, 0.2)

        await there.say(speech(), disturb)
        assert not there.fetches and not any(each.spreader._early for each in there.listeners)


async def test_a_member_cannot_spoil_pieces_that_are_not_its_to_pass_on():
    async with hall() as there:

        def disturb(grid):
            victim, *_ = grid.heads
            forger = next(seat for seat in range(1, SEATS) if seat not in (victim, *grid.sources(victim)))
            [offered] = there.leader.spreader._offered
            forged = replace(offered, content=bytes(len(offered.content))).piece(1)
            spreader.tell_if_ready(there.at(forger).node.at(victim), forged)

        await there.say(speech(), disturb)
        assert not there.fetches


@pytest.mark.slow
async def test_a_request_does_not_overtake_an_earlier_one(monkeypatch):
    async with hall() as there:
        change_pieces(monkeypatch, there.at(3), lambda piece: None if b"aaa" in piece else piece)
        await all_of(there.say(speech("a")), there.say(speech("b")))
        assert all(each.heard == [speech("a"), speech("b")] for each in there.listeners)


async def test_a_guess_is_taken_only_if_it_has_the_hash():
    async with hall() as there:
        member = there.at(1)
        leader = member.node.at(0)
        with there.leader.spreader.withhold(speech(), there.leader.node.at(1)) as notice:
            assert await member.spreader.gather(Speech, notice, leader, speech()) == speech()
            assert not there.fetches
            assert await member.spreader.gather(Speech, notice, leader, speech("b")) == speech()


async def test_the_leader_gives_pieces_only_to_receivers_and_only_while_it_asks():
    async with hall() as there:
        with there.leader.spreader.withhold(speech(), there.leader.node.at(1)) as notice:
            request = FetchPieces(notice.hash, [0])
            with pytest.raises(RemoteError, match="RequestOutdated"):
                await there.at(2).node.at(0).ask(request)
        with pytest.raises(RemoteError, match="RequestOutdated"):
            await there.at(1).node.at(0).ask(request)
        assert not there.leader.copies


async def test_a_leader_whose_pieces_differ_from_its_notice_is_blamed():
    async with hall() as there:
        with there.leader.spreader.withhold(speech(), there.leader.node.at(1)) as notice:
            [offered] = there.leader.spreader._offered
            there.leader.spreader._offered.insert(0, replace(offered, content=bytes(notice.size)))
            with pytest.raises(RemoteError, match="another request than announced"):
                await there.leader.node.at(1).ask(SpreadSpeech(notice))
        assert there.at(1).node.violations == 1 and not there.at(1).heard


async def test_a_node_that_is_no_member_gets_no_piece_and_has_none_passed_on():
    async with hall() as there:
        with there.leader.spreader.spread(speech(), there.leader.node.peers) as notices:
            await all_of(*(peer.ask(SpreadSpeech(notices[peer])) for peer in there.leader.members()))
        assert there.outsider.node.id not in {to for each in there.listeners for to, _ in each.sent}
        with pytest.raises(RemoteError, match="may not send this"):
            await there.outsider.node.at(1).ask(SpreadSpeech(next(iter(notices.values()))))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "count", "kept"), [(1, 300, 256), (1 << 22, 6, 4)])
async def test_pieces_without_a_notice_are_limited_and_expire(size, count, kept):
    async with hall() as there:
        body = piece_body(bytes(16), 0, memoryview(bytes(size)), Reveals.DIGESTS)
        for _ in range(count):
            await there.at(2).node.at(1).tell_encoded(body)
        await asyncio.sleep(10)
        assert len(there.at(1).spreader._early) == kept
        await there.at(2).node.at(1).tell_encoded(body)
        await asyncio.sleep(1)
        assert len(there.at(1).spreader._early) == 1
