"""A leader that sends any request of a masked sum, and passes each answer to the oracle. Members go by their ids."""

import numpy as np

from p2pfl.crypto.masks import SCALAR_BYTES, open_sealed
from p2pfl.errors import P2pflError
from p2pfl.node.seats import seat_of
from p2pfl.sums.encoding import packed_ranges
from p2pfl.sums.masked.messages import Confirm, Mask, Reveal, Share
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.enlisting import session_nonce
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.secagg import SEALED_BYTES, AdvertisedKeys, SessionRoster
from p2pfl.sums.vectors import digest, hash_in, words_of
from tests.peer_protocol.members import all_of

WIDE = 1024.0  # a range that covers every weight and value of these tests


class MockLeader:
    """A subclass has the requests that differ between a group and a course; see settings.py."""

    def __init__(self, node, honest, twins, slicing, oracle):
        """`twins`: the signers of the further nodes that the leader's host runs."""
        self.node = node
        self.honest = honest
        self.twins = twins
        self.slicing = slicing
        self.oracle = oracle

    async def ask(self, member, request):
        """The answer; None if the member refuses."""
        try:
            return await self.node.peer(member).ask(request)
        except P2pflError:
            return None

    async def begin(self, members, twins=()):
        """A session of the leader, these twins, and those of the members that join."""
        signer = self.node.transport.signer
        session = MockSession(self, await self.new_session(session_nonce(signer)), [signer, *twins])
        for member in members:
            await session.invite(member)
        return session

    async def shared(self, members, twins=()):
        """A session that has exchanged shares, with the lowest threshold that its members accept, if there is one."""
        threshold = 0
        while True:
            session = await self.begin(members, twins)
            if len(session.adverts) < 3:
                return session
            threshold = min(threshold, len(session.adverts))
            if all(await session.share(threshold=threshold)):
                return session
            threshold = session.roster(threshold).plan.threshold + 1
            if threshold > len(session.adverts):
                return session

    async def add(self, members, twins=(), **ranges):
        """Unmask a sum with the help of as few members as possible. Returns the others, who know nothing of it."""
        session = await self.shared(members, twins)
        await session.mask(**ranges)
        await session.confirm()
        helpers = session.members[: session.needed]
        await session.reveal(helpers)
        return [member for member in self.honest if member not in helpers]


class MockSession:
    """Each stage asks all members, or those in `to`. `lost`: those that they are told are missing.

    The leader's own members only deal shares and sign. They check nothing and remember nothing.
    """

    def __init__(self, leader, session, signers):
        self.leader = leader
        self.oracle = leader.oracle
        self.session = session
        self.nonce = session.nonce
        self.own = {signer.peer_id: Client(session, signer, SiteMinimums()) for signer in signers}
        self.adverts = {client.me: client.advert for client in self.own.values()}
        self.values = {}
        self.rosters = {}  # that each member has accepted
        self.commitments = {}
        self.sealed = {}  # by holder and dealer
        self.confirmations = {}
        for each in self.own:
            self.oracle.note_own_key(self._key(each))

    @property
    def members(self):
        return list(self.values)

    @property
    def needed(self):
        """The number of honest shares that recover a secret."""
        return max((roster.plan.threshold - len(self.own) for roster in self.rosters.values()), default=0)

    def roster(self, threshold):
        return SessionRoster(self.session, [self.adverts[each] for each in sorted(self.adverts)], None, threshold)

    def indices(self, lost=()):
        return [index for index, each in enumerate(sorted(self.adverts)) if each not in lost]

    async def invite(self, member):
        keys = await self.leader.ask(member, self.leader.invitation(member, self.nonce))
        if keys and keys.keys:
            self.adverts[member] = AdvertisedKeys(member, keys.keys, keys.signature)
            self.values[member] = self.leader.value_of(member)

    async def share(self, to=None, threshold=0):
        roster = self.roster(threshold)
        node = self.leader.node
        seats = sorted([node.seat, *(seat_of(node.peer(member)) for member in self.members)])
        slicing = self.leader.slicing
        plan = slicing and slicing.plan(node, self.nonce, seats, self.session.terms.encoding.size(), is_urgent=False)
        listed = [(each.peer, each.keys, each.signature) for each in roster.adverts]
        request = Share(self.nonce, listed, plan, threshold=threshold)
        own = {client.me: client._deal(roster) for client in self.own.values()}

        async def ask(member):
            if (dealt := await self.leader.ask(member, request)) and member not in self.rosters:
                self.sealed |= {(member, dealer): each.sealed[member] for dealer, each in own.items()}
                self._note_dealt(member, roster, dealt)
            return dealt

        return await all_of(*map(ask, self.members if to is None else to))

    def _note_dealt(self, member, roster, dealt):
        self.rosters[member] = roster
        self.commitments[member] = dealt.commitment
        self.sealed |= {(holder, member): sealed for holder, sealed in dealt.sealed.items()}
        for holder, client in self.own.items():
            sealed = dealt.sealed[holder][:SEALED_BYTES]
            shares = open_sealed(client._agreed(member), roster.sid, member, holder, sealed)
            self.oracle.note_share(dealt.commitment, roster.place(holder), shares[:SCALAR_BYTES])
            self.oracle.note_share(self._key(member), roster.place(holder), shares[SCALAR_BYTES:])

    async def mask(self, to=None, lost=(), *, weight=WIDE, reach=WIDE, are_equal=False):
        """Returns the hashes of the masked vectors. The keywords make up the ranges."""
        terms = self.session.terms
        flags = self.leader.flags(terms.encoding, are_equal)
        ranges = packed_ranges(np.array([weight, *[reach] * (terms.encoding.range_count - 1), *flags]))
        lost = self._with_silent(lost)

        async def ask(member):
            partners = [each for each in sorted(self.adverts) if each != member and each not in lost]
            sealed = {each: self.sealed[member, each] for each in partners}
            if not (masked := await self.leader.ask(member, Mask(self.nonce, self.indices(lost), sealed, ranges))):
                return None
            if self.leader.slicing:
                name = bytes.fromhex(hash_in(masked.words))
            else:
                # Tensors that count as equal are left out of the vector.
                words = masked.words.schema[0].shape[0] if are_equal else self.leader.words(terms.encoding)
                name = await digest(words_of(masked.words, terms.ring, words))
            pairs = [(self._key(member), self._key(each)) for each in partners]
            self.oracle.note_vector(self.values[member], name, pairs)
            return name

        return await self._ask_sharers(to, ask)

    async def confirm(self, to=None, lost=()):
        async def ask(member):
            if answer := await self.leader.ask(member, Confirm(self.nonce, self.indices(self._with_silent(lost)))):
                self.confirmations[member] = answer.signature

        if self.session.terms.resilience.active:
            await self._ask_sharers(to, ask)

    async def reveal(self, to=None, lost=()):
        survivors = self.indices(self._with_silent(lost))

        async def ask(member):
            roster = self.rosters[member]
            statement = roster.confirmation(roster.chosen(survivors))
            signed = self.confirmations | {each: client._signer.sign(statement) for each, client in self.own.items()}
            if seeds := await self.leader.ask(member, Reveal(self.nonce, survivors, signed)):
                for owner in seeds.own.keys() - self.own.keys():
                    self.oracle.note_share(self.commitments[owner], roster.place(member), seeds.own[owner])
                for owner, share in seeds.mask.items():
                    self.oracle.note_share(self._key(owner), roster.place(member), share)
            return seeds

        return await self._ask_sharers(to, ask)

    async def unmask(self, to=None, lost=()):
        await self.confirm(to, lost)
        return await self.reveal(to, lost)

    async def _ask_sharers(self, to, ask):
        return await all_of(*(ask(each) for each in (self.members if to is None else to) if each in self.rosters))

    def _with_silent(self, lost):
        return {*lost, *(self.values.keys() - self.rosters.keys())}

    def _key(self, member):
        return self.adverts[member].parts[1]
