"""Removals and personal invitations among nodes with simulated signatures, on virtual time."""

import asyncio
import random
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import pytest

from p2pfl.errors import ConfigError, LinkError, NotAdmitted
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.access.access_list import AccessList
from p2pfl.node.access.guard import SHOWN, AccessGuard, AccessNews, RemovalUnconfirmed
from p2pfl.node.credentials.statements import Admission, Removal, Voucher
from p2pfl.node.node import Node
from p2pfl.sim.signer import SimulatedSigner
from tests.node.kit import QUIET, Echo, Gated, Note, Ping, until

NOW = 1000
SHARED = 900  # the number of the shared invitation's key


def who(number):
    return f"seat{number:07d}"


def signer(number):
    return SimulatedSigner(who(number))


def voucher(key, inviter=0, expires=0, scope=""):
    return Voucher(who(key), who(inviter), f"clinic-{key}", expires).signed(signer(inviter), scope)


def use(voucher, holder):
    return Admission.of(voucher, SimulatedSigner(voucher.key), signer(holder))


def removal(remover, peer, number=1, scope="", **more):
    return Removal(who(remover), who(peer), number=number, **more).signed(signer(remover), scope)


def access_list(*managers):
    entries = AccessList(signer(0).verifies, shared=who(SHARED))
    entries.appoint(who(0), map(who, managers))
    return entries


class Guarded:
    """Nodes by number. Node 0 is the author."""

    def __init__(self, stack):
        self.stack, self.network, self.packets = stack, MemoryNetwork(), []
        self.network.watch = lambda link, packet: self.packets.append((link.remote, bytes(packet.head)))

    async def start(self, number, *peers, shows=None, knows=True, presumes=False, managers=(), role=None):
        transport = self.network.transport(who(number), signer=signer(number))
        transport.caps = {} if shows is None else {SHOWN: use(shows, number).text}
        role = role or Echo()
        node = Node(role, transport=transport, listen=who(number), peers=list(map(who, peers)), settings=QUIET)
        guard = AccessGuard(node, access_list(*managers) if knows else None, now=lambda: NOW)
        if knows and not presumes:
            guard.appoint(who(0), map(who, managers))
        await self.stack.enter_async_context(node)
        await asyncio.sleep(1)
        return node

    def sent_to(self, number):
        return [head for to, head in self.packets if to == who(number)]


@asynccontextmanager
async def guarded():
    async with AsyncExitStack() as stack:
        yield Guarded(stack)


def linked(node):
    return sorted(int(peer.id[4:]) for peer in node.peers)


async def test_a_removal_reaches_all_and_then_the_site_gets_only_the_notice():
    async with guarded() as net:
        author, first, second = [await net.start(n, *range(n)[-1:]) for n in range(3)]
        removed = await net.start(3, 1, 2)
        net.packets.clear()
        author.guard.remove(who(3))
        assert isinstance(await removed.guard.barred(), NotAdmitted)
        await asyncio.sleep(100)  # it does not stop, and dials again and again
        assert (linked(first), linked(second)) == ([0, 2], [1])
        assert second.peer(who(3)).lost_at is None
        assert len(net.sent_to(3)) > 2
        assert all(b"access/news" in head for head in net.sent_to(3))
        with pytest.raises(LinkError):
            await second.peer(who(3)).tell(Note(1))


async def test_a_removed_site_is_not_heard_and_not_dialled():
    async with guarded() as net:
        removed = await net.start(1)
        author = await net.start(0, 1)
        author.guard.remove(who(1))
        await removed.peer(who(0)).tell(Note(7))
        with pytest.raises(LinkError):
            await removed.peer(who(0)).ask(Ping(1))
        net.packets.clear()
        await asyncio.sleep(100)
        assert net.packets == []
        assert next(role for role in author.roles if isinstance(role, Echo)).notes == []
        author.guard.remove(who(1), undone=True)
        await until(lambda: linked(author) == [1])


async def test_a_site_that_says_goodbye_before_its_removal_gets_no_more_answers():
    async with guarded() as net:
        author = await net.start(0, role=(gated := Gated()))
        removed = await net.start(1, 0)
        asking = asyncio.create_task(removed.peer(who(0)).ask(Ping(1)))
        await until(lambda: gated.running == 1)
        removed.peer(who(0)).connection().say_goodbye("the node stops")
        await until(lambda: not author.peers)
        author.guard.remove(who(1))
        gated.gate.set()
        with pytest.raises(LinkError):
            await asking
        assert gated.cancelled == [1]


async def test_a_late_node_gets_all_removals_even_before_it_knows_the_author():
    async with guarded() as net:
        author = await net.start(0)
        for number in range(10, 50):
            author.guard.remove(who(number))
        await net.start(1, 0)
        await author.stop()
        late = await net.start(2, 1, knows=False)
        assert not late.guard.entries.barred
        late.guard.appoint(who(0))
        await until(lambda: len(late.guard.entries.barred) == 40)


async def test_the_word_of_another_peer_removes_nobody():
    async with guarded() as net:
        author, liar = await net.start(0), await net.start(1, 0)
        victim = await net.start(2, 1)
        with pytest.raises(ConfigError):
            liar.guard.remove(who(2))
        lies = [removal(1, 2), replace(removal(1, 2), remover=who(0)), removal(0, 2, scope="another network")]
        await liar.tell_all(liar.peers, AccessNews(lies, refusal="go"))
        await asyncio.sleep(1)
        assert not author.guard.entries
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(10):
                await victim.guard.barred()


async def test_an_invitation_admits_one_identity_at_any_node_without_its_inviter():
    async with guarded() as net:
        first = await net.start(1, shows=voucher(101))
        second = await net.start(2, 1, shows=voucher(102))
        await net.start(3, 1, shows=voucher(103))
        assert linked(first) == [2, 3]
        refused = {
            4: voucher(103),
            5: voucher(105, expires=NOW - 1),
            6: voucher(106, inviter=3),
            7: None,
            8: Voucher(who(108)),
        }
        for number, shows in refused.items():
            stranger = await net.start(number, 2, shows=shows, knows=False)
            assert isinstance(await stranger.guard.barred(), NotAdmitted)
            assert all(b"access/news" in head and b'"admissions":[]' in head for head in net.sent_to(number))
        await net.start(9, 2, shows=Voucher(who(SHARED)))
        assert linked(second) == [1, 9]


@pytest.mark.slow
async def test_a_node_without_the_course_lets_the_guest_of_an_unknown_manager_try_again():
    async with guarded() as net:
        starting = await net.start(1, shows=voucher(101), presumes=True)
        guest = await net.start(2, 1, shows=voucher(102, inviter=5), knows=False)
        barred = asyncio.create_task(guest.guard.barred())
        await asyncio.sleep(10)
        assert (linked(starting), barred.done()) == ([], False)
        starting.guard.appoint(who(0), [who(5)])
        await until(lambda: linked(starting) == [2])
        barred.cancel()


def dismiss(way, author, *others):
    """Node 1 is a manager no longer, because a new course does not name it, or because the author removes it."""
    if way == "removed":
        author.guard.remove(who(1))
    for node in (author, *others) if way == "dropped" else ():
        node.guard.appoint(who(0))


def is_out(number, *nodes):
    return [bool(node.guard.bars(who(number))) for node in nodes]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["dropped", "removed"])
@pytest.mark.parametrize("clock", [0, NOW + 500, (1 << 62) - 1])
async def test_a_removal_outlasts_its_manager_until_the_author_takes_it_back(way, clock):
    async with guarded() as net:
        author, site = await net.start(0, managers=[1]), await net.start(2, 0, managers=[1])
        site.guard.learn([removal(1, 9, clock)])
        await asyncio.sleep(1)
        dismiss(way, author, site)
        late = await net.start(3, 2, managers=[1] * (way == "removed"))
        assert is_out(9, author, site, late) == [True] * 3
        author.guard.remove(who(9), undone=True)
        await asyncio.sleep(1)
        assert is_out(9, author, site, late) == [False] * 3
        assert author.guard.entries.digest == site.guard.entries.digest == late.guard.entries.digest


@pytest.mark.parametrize("way", ["dropped", "removed"])
async def test_a_former_manager_removes_and_invites_nobody_and_undoes_nothing(way):
    async with guarded() as net:
        shared = Voucher(who(SHARED))
        author, site = await net.start(0, managers=[1]), await net.start(2, 0, shows=shared, managers=[1])
        accomplice = await net.start(3, 0, 2, shows=shared, managers=[1])
        author.guard.learn([removal(1, 9), Admission(voucher(108, inviter=1))])
        await asyncio.sleep(1)
        dismiss(way, author, site)
        await asyncio.sleep(1)
        await accomplice.tell_all(accomplice.peers, AccessNews([removal(1, 7), removal(1, 9, NOW + 9, undone=True)]))
        await asyncio.sleep(1)
        assert (is_out(7, author, site), is_out(9, author, site)) == ([False] * 2, [True] * 2)
        for number, shows in {4: voucher(104, inviter=1), 5: voucher(108, inviter=1), 6: None}.items():
            guest = await net.start(number, 0, shows=shows, knows=False)
            assert isinstance(await guest.guard.barred(), NotAdmitted)


async def test_a_starting_node_takes_removals_of_managers_only_once_it_has_the_course():
    async with guarded() as net:
        author = await net.start(0, managers=[1, 2], presumes=True)  # the managers of its last run
        for number in (1, 2):
            (await net.start(number, 0, managers=[1, 2])).guard.remove(who(number + 7))
        await asyncio.sleep(1)
        author.guard.appoint(who(0), [who(2)])
        await asyncio.sleep(1)
        assert set(author.guard.entries.barred) == {who(9)}


@pytest.mark.parametrize("way", ["dropped", "removed"])
async def test_a_removal_that_the_author_has_missed_stays_with_its_witness_and_is_reported(way):
    async with guarded() as net:
        author, witness = await net.start(0, managers=[1]), await net.start(2, managers=[1])
        witness.guard.learn([missed := removal(1, 9)])
        dismiss(way, author, witness)
        events = []
        author.emit = events.append
        witness.dialler.want_address(who(0))
        other = await net.start(3, 0, 2, managers=[1] * (way == "removed"))
        await asyncio.sleep(1)
        assert is_out(9, author, witness) == [False, True]
        assert author.guard.unconfirmed == [missed]
        assert [each.site for each in events if isinstance(each, RemovalUnconfirmed)] == [who(9)]
        author.guard.remove(who(9))
        await asyncio.sleep(1)
        assert (is_out(9, author, witness, other), author.guard.unconfirmed) == ([True] * 3, [])


def test_an_earlier_undo_of_the_author_ends_no_later_removal_whatever_the_clocks():
    entries = access_list(1)
    entries.add([removal(0, 9, 10 * NOW, undone=True)])
    entries.witness(entries.signed([Removal(who(1), who(9))], signer(1), NOW))
    entries.appoint(who(0))
    assert who(9) in entries.barred


async def test_the_author_takes_over_no_removal_of_one_manager_by_another():
    async with guarded() as net:
        author = await net.start(0, managers=[1, 2])
        author.guard.learn([removal(1, 2), removal(1, 0)])
        author.guard.appoint(who(0), [who(2)])
        assert not author.guard.entries.barred


def test_expiry_limits_only_the_first_use():
    entries, used = access_list(), use(voucher(101, expires=NOW), 1)
    assert not entries.why_refused(who(1), used, NOW - 1)
    assert entries.why_refused(who(1), used, NOW + 1)
    entries.add([used])
    assert not entries.why_refused(who(1), used, NOW + 1)


def test_a_site_cannot_void_its_invitation_in_the_name_of_another():
    entries, own = access_list(), use(voucher(101), 1)
    entries.add([own, replace(use(voucher(101), 2), by_holder=own.by_holder)])
    assert not entries.barred


@pytest.mark.parametrize("seed", range(10))
def test_the_order_of_statements_does_not_matter(seed):
    statements = [
        *(removal(1, 0), removal(1, 2)),  # a manager removes neither the author nor another manager
        *(removal(0, 3), removal(3, 4), use(voucher(105, inviter=3), 5)),  # a removed manager's word is void
        *(removal(1, 6), removal(0, 6, 2, undone=True)),  # only the remover takes a removal back
        *(removal(1, 7), removal(1, 7, 2, undone=True)),
        *(use(voucher(108), 8), use(voucher(108), 9), use(voucher(109), 9)),  # 9 has a new invitation
        *(use(voucher(110), 10), Removal(who(2), "", who(110)).signed(signer(2), "")),
    ]
    entries, in_order = access_list(1, 2, 3), access_list(1, 2, 3)
    in_order.add(statements)
    for statement in random.Random(seed).sample(statements, len(statements)):
        entries.add([statement])
    assert set(entries.barred) == set(map(who, (3, 5, 6, 8, 10)))
    assert entries.digest == in_order.digest
