"""Tries every list, threshold and step on the product's own rules, with ideal ciphers and without a fallback.

A member's answers depend only on its own past. So this finds all states that one member can reach, by any sessions and
restarts, and then counts whether enough members could help with two sums of one value, each in its own order.
"""

from contextlib import suppress
from functools import cache
from itertools import combinations_with_replacement, product
from types import SimpleNamespace
from typing import NamedTuple

from p2pfl.errors import AggregationAborted
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.masked.member import SessionPledge, SumMember
from p2pfl.sums.masked.pledges import _MAX_OPEN, MaskedFor, Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.thresholds import Resilience, ThresholdPlan, plan

USUAL = Resilience(0.05, 0.1, active=False)
VALUE = "value"  # the basis that is followed
UNLISTED = 2  # honest members that no host has listed


class Session(NamedTuple):
    listed: int  # the honest members of both kinds; some may never be asked for more than their keys
    unlisted: int
    own: int  # the leader, and then its further nodes
    threshold: int
    step: int | None

    @property
    def needed(self):
        """The number of honest shares that recover a secret."""
        return self.threshold - self.own


class Roster(list):
    def __init__(self, session):
        super().__init__(f"{kind}{each}" for kind in Session._fields[:3] for each in range(getattr(session, kind)))
        self.peers = self
        self.plan = ThresholdPlan(len(self) - 1, session.threshold)
        self.session = SimpleNamespace(terms=SimpleNamespace(resilience=USUAL))


class SyncedFiles(dict):
    """A journal that loses all that was not synced."""

    intact = dict.get

    async def keep(self, name, kept, *, durable=True):
        if durable:
            self[name] = kept


def at_once(coroutine):
    with suppress(StopIteration):
        coroutine.send(None)
        raise AssertionError("nothing here waits")


class Member:
    """The rules of SumMember, without its ciphers."""

    def __init__(self, minimums):
        self.minimums = minimums
        self.journal = SyncedFiles()
        self.pledges = self._saved()
        self.others = 0

    def _saved(self):
        return Pledges(self.journal, self.minimums, is_endless=True, reads_given=False)

    def _other_value(self):
        self.others += 1
        return f"other{self.others}"

    @property
    def state(self):
        both = self.pledges, self._saved()
        return tuple((each.revealed_step, each.is_used(VALUE), each._masked.get(VALUE)) for each in both)

    def restart(self):
        self.pledges = self._saved()

    def mask_many_others(self):
        for _ in range(_MAX_OPEN):
            self.pledges.note_masked(self._other_value(), MaskedFor(None, False), outlives_process=True)
        at_once(self.pledges.give(""))

    def add(self, session, reveals, is_other=False):
        """Returns whether it does."""
        basis = self._other_value() if is_other else VALUE
        roster = Roster(session)
        client = SimpleNamespace(roster=roster, hosts=self.minimums.hosts, session=roster.session)
        rules = SumMember(self.pledges)
        with suppress(AggregationAborted):
            rules._renew(basis, session.step)
            rules._pledge = pledge = SessionPledge(client, None, "digest", basis, "own0", session.step)
            rules._enter_list(SimpleNamespace(emit=lambda event: None), pledge)
            at_once(rules._give(pledge))
            if reveals:
                at_once(self.pledges.reveal(basis, "nonce", session.step))
            return True
        return False


class Kind:
    """The honest members that are listed, or those that are not. Those of one kind are alike."""

    def __init__(self, name, count, hosts, sessions):
        self.name = name
        self.count = count
        ids = {"own0", f"{name}0", *(f"listed{each}" for each in range(hosts - 1))}
        self._minimums = SiteMinimums(hosts=KnownHosts(frozenset(ids), hosts), all_read=True)
        examples = {}
        accepted = filter(self._accepts, sessions)
        self._alike = {session: examples.setdefault(self._traits(session), session) for session in accepted}
        adding = product([Member.add], examples.values(), (False, True), (False, True))
        self._moves = [(Member.restart,), (Member.mask_many_others,), *adding]
        self._first = Member(self._minimums).state
        self._pasts = {self._first: ()}  # a way to each state
        self._after = cache(self._after)
        self._allows = cache(self._allows)

    def _accepts(self, session):
        with suppress(AggregationAborted):
            self._minimums.check(Roster(session))
            return getattr(session, self.name) > 0
        return False

    def _traits(self, session):
        """Sessions are alike if they leave the same record, and look for the same."""
        member = Member(self._minimums)
        member.add(session, reveals=False)
        return session.step, member.state, self._minimums.hosts.is_minority(Roster(session), USUAL)

    def _after(self, state, move):
        member = Member(self._minimums)
        past = (*self._pasts[state], move)
        *_, is_done = (act(member, *arguments) for act, *arguments in past)
        self._pasts.setdefault(member.state, past)
        return member.state, is_done

    def _allows(self, *moves):
        """Whether a member makes these moves in turn, with any others before and between them."""
        states = {self._first}
        for move in moves:
            while new := {self._after(state, other)[0] for state in states for other in self._moves} - states:
                states |= new
            states = {after for after, is_done in (self._after(state, move) for state in states) if is_done}
        return bool(states)

    def joining(self, session):
        return getattr(session, self.name) if session in self._alike else 0

    def joins_both(self, pair, reveals, *, with_new_value=False):
        if not all(map(self.joining, pair)):
            return False
        one, other = ((Member.add, self._alike[each], does) for each, does in zip(pair, reveals, strict=True))
        return self._allows(one, (*other, with_new_value)) or self._allows(other, (*one, with_new_value))

    def helpers(self, pair, *, has_victim):
        """The most members, besides the victim, that reveal for the first sum, for the second, and for both in all."""
        one, other = (self.joining(each) - has_victim for each in pair)
        is_group = pair[0].step is not None  # in a course, both sums have the victim's model as their basis
        if self.joins_both(pair, (True, True), with_new_value=is_group):
            return one, other, one + other
        return one, other, min(one + other, self.count - has_victim)


def reads_one_member(honest, needed):
    """Whether different sharers and survivors can give a member's seed, and its key or those of all its partners."""
    spare = honest - needed  # so many keys can each member be asked for
    partners = needed - 1
    key_shares = partners * min(spare, partners - 1) + spare * min(spare, partners)
    return needed < 2 or spare >= needed or (spare >= 2 and key_shares >= partners * needed)


def reads_twice(kinds, pair):
    for victim, reveals in product(kinds, product((False, True), repeat=2)):
        if victim.joins_both(pair, reveals):
            one, other = (max(0, each.needed - does) for each, does in zip(pair, reveals, strict=True))
            most = map(sum, zip(*(kind.helpers(pair, has_victim=kind is victim) for kind in kinds), strict=True))
            if all(needed <= there for needed, there in zip((one, other, one + other), most, strict=True)):
                return True
    return False


def breach(hosts, steps):
    """One session that shows a member, or two that share a value; None if there are none."""
    lists = [each for each in product(range(hosts), range(UNLISTED + 1), (0, 1, 2, 4)) if sum(each) >= 3]
    sessions = [
        Session(*members, threshold, step)
        for members, step in product(lists, steps)
        for threshold in range(plan(sum(members), USUAL).threshold, sum(members) + 1)
    ]
    kinds = Kind("listed", hosts - 1, hosts, sessions), Kind("unlisted", UNLISTED, hosts, sessions)
    joining = {session: sum(kind.joining(session) for kind in kinds) for session in sessions}
    readable = [session for session in sessions if joining[session] >= max(1, session.needed)]
    assert readable, "members that refuse everything would show nothing"
    for session in readable:
        if reads_one_member(joining[session], session.needed):
            return (session,)
    return next((pair for pair in combinations_with_replacement(readable, 2) if reads_twice(kinds, pair)), None)
