"""Each rule of the consensus, shown on one machine whose peers are played by hand. Whole groups: test_histories.py."""

import math
from dataclasses import replace

import pytest

from p2pfl.consensus.actions import (
    Blame,
    Claim,
    Deposed,
    Fail,
    FetchChain,
    HoldState,
    Resolve,
    SaveVote,
    SendRequest,
)
from p2pfl.consensus.consensus import Consensus
from p2pfl.consensus.events import LeaderElected, LeaderStalled, VotersChanged
from p2pfl.consensus.messages import Consult, Endorse, Endorsed, Follow, Leadership, Promised, Stand, VoterState
from p2pfl.consensus.seating import MOST_SEATS
from p2pfl.consensus.voter import Refusal, Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import CourseError, JournalError, LinkError
from p2pfl.sim.signer import SimulatedSigner
from tests.consensus.certificates import RUN, certificate, committed, named, peer, sign


def member(seat):
    return Claim(peer(seat), seat)


class Bench:
    """One machine, linked to all others of `size` seats. Its writes succeed at once while `writes` is true."""

    def __init__(self, seat, size=3, voter=None, *, own=None, **options):
        first = [0] if options.get("is_open") else range(size)
        self.machine = Consensus(voter or Voter(RUN), seat, first, lambda: 0.5, **options)
        self.writes = True
        self.chain = VoterChain()  # of the other members
        self.out = []
        self.known = [member(other) for other in range(size) if other not in (seat, own)]
        self.machine.start(SimulatedSigner(peer(seat if own is None else own)))
        self.do("connect", self.known, self.known)

    def do(self, method, *arguments):
        getattr(self.machine, method)(*arguments)
        self.out = []
        while actions := self.machine.actions():
            self.out += actions
            if self.writes and any(isinstance(each, HoldState | SaveVote) for each in actions):
                self.machine.done()
            if any(isinstance(each, FetchChain) for each in actions):
                self.machine.done(self.chain)
        return self

    def link(self, *seats):
        return self.do("connect", [member(each) if isinstance(each, int) else each for each in seats], self.known)

    def of(self, kind):
        return [each for each in self.out if isinstance(each, kind)]

    def sent(self, kind):
        return {each.to.seat: each.request for each in self.of(SendRequest) if isinstance(each.request, kind)}

    def ask(self, sender, request):
        self.do("receive", "ticket", member(sender) if isinstance(sender, int) else sender, request)
        return next(each.result for each in self.of(Resolve) if each.ticket == "ticket")

    def answer(self, seat, request, reply):
        return self.do("answered", member(seat), request, reply)

    def stand(self):
        return next(iter(self.do("tick", self.machine.timer).sent(Stand).values()))

    def win(self, *voters):
        stand = self.stand()
        for seat in voters:
            self.answer(seat, stand, Promised())
        assert self.machine.leads
        return self

    def propose(self):
        return next(iter(self.do("propose", "call", "model", "state", ()).sent(Endorse).values()))

    def sign(self, request, *voters):
        for seat in voters:
            self.answer(seat, request, Endorsed(sign(seat, request.certificate)))
        return self

    def commit(self, *voters):
        self.sign(self.propose(), *voters)
        assert Resolve("call", self.machine.voter.committed) in self.out
        return self.machine.voter.committed

    @property
    def error(self):
        (failure,) = self.of(Fail)
        return type(failure.error)


def in_open_group(seat, voters=(0, 1, 2), seats=None, size=3, term=1, **options):
    """Round 0 is committed."""
    last = committed(by=(0,), term=term, voters=named(*voters), seats=named(*voters) if seats is None else seats)
    return Bench(seat, size, Voter(RUN, committed=last), is_open=True, **options)


# -- writes ------------------------------------------------------------------------------------------------------------


def test_a_voter_holds_the_state_then_saves_then_signs_and_takes_requests_in_order():
    bench = Bench(1)
    bench.writes = False
    first = bench.do("receive", "first", member(0), Endorse(certificate())).out
    assert first == [HoldState(certificate(), member(0), "first")]
    assert bench.do("receive", "second", member(0), Endorse(certificate(model="other"))).out == []
    assert bench.do("done").out == [SaveVote(Voter(RUN, accepted=certificate()))]
    assert bench.machine.voter.accepted is None
    signed, refused = bench.do("done").of(Resolve)
    assert signed == Resolve("first", Endorsed(sign(1, certificate()))) and refused.result.refusal is not None
    assert bench.machine.leadership == Leadership(1, 0)


@pytest.mark.parametrize(
    ("motion", "writes"),
    [(Stand(2, 0), 0), *((each, n) for each in (Endorse(certificate()), Follow(1, committed())) for n in (0, 1))],
)
def test_what_cannot_be_written_has_not_happened(motion, writes):
    bench = Bench(1)
    bench.writes = False
    bench.do("receive", "ticket", member(0), motion)
    for _ in range(writes):
        bench.do("done")
    assert bench.do("failed", JournalError("full")).error is JournalError
    assert bench.machine.voter == Voter(RUN) and not bench.of(Resolve)


def test_a_withdrawn_request_that_has_not_begun_is_dropped():
    bench = Bench(1)
    bench.writes = False
    bench.do("receive", "first", member(2), Stand(2, 0)).do("receive", "second", member(2), Stand(3, 0))
    assert bench.do("withdraw", "second").do("done").out == [Resolve("first", Promised())]


# -- following ---------------------------------------------------------------------------------------------------------


def test_it_follows_a_leader_until_the_link_is_lost_and_then_asks_all():
    bench = Bench(1)
    assert bench.sent(Consult) == {0: Consult(1, 0), 2: Consult(1, 0)}
    assert bench.ask(0, Follow(1, None)) == VoterState(1, 0) and LeaderElected(1, 0) in bench.out
    assert bench.link(0).machine.leadership == Leadership(1, 0) and bench.machine.timer == math.inf
    assert bench.link(2).machine.leadership is None and list(bench.sent(Consult)) == [2]
    bench.ask(0, Follow(1, None))
    assert bench.machine.leadership is None


def test_only_a_higher_term_replaces_a_leader_and_the_first_belongs_to_the_first_seat():
    bench = Bench(1)
    bench.ask(2, Follow(1, None))
    assert bench.machine.leadership is None
    for sender, term in ((0, 1), (2, 3), (0, 2), (0, 3)):
        bench.ask(sender, Follow(term, None))
    assert bench.machine.leadership == Leadership(3, 2)


def test_who_has_a_leader_promises_nothing_until_that_leader_asks_who_leads():
    bench = Bench(1)
    bench.ask(0, Follow(1, None))
    bench.ask(2, Consult(1, 0))
    assert bench.ask(2, Stand(9, 0)).refusal == Refusal("seat 0 leads", 1, 0)
    bench.ask(0, Consult(1, 0))
    assert bench.ask(2, Stand(9, 0)) == Promised()
    assert bench.ask(0, Stand(9, 0)).refusal.term == 9


def test_a_promise_shows_what_was_endorsed_and_ends_the_old_term():
    bench = Bench(1)
    bench.ask(0, Endorse(certificate()))
    assert bench.ask(0, Stand(2, 0)) == Promised(certificate()) and bench.machine.leadership is None


@pytest.mark.parametrize(
    "forged",
    [
        certificate(1),
        committed(1, by=(0,)),
        committed(1, by=(0, 7, 8)),
        replace(committed(1), aggregate_hash="other"),
        committed(1, run="another"),
        certificate(5),
        replace(committed(5), aggregate_hash="other"),
    ],
)
@pytest.mark.parametrize("is_open", [False, True])
def test_a_round_without_the_signatures_of_a_quorum_is_ignored(forged, is_open):
    bench = in_open_group(1, seats=named(0, 1, 2, 7, 8)) if is_open else Bench(1)
    bench.known += [member(7), member(8)]
    before = bench.link(0, 2, 7, 8).machine.voter
    bench.ask(0, Follow(1, forged))
    assert bench.machine.voter == before and not bench.of(HoldState)
    assert bench.ask(0, Follow(1, committed(1, by=(0, 2)))).rounds == 2
    assert bench.of(HoldState) == [HoldState(committed(1, by=(0, 2)), member(0), "ticket")]


def test_after_missed_rounds_a_group_still_needs_a_quorum():
    assert Bench(1).ask(0, Follow(1, committed(5, by=(0,)))).rounds == 0
    assert Bench(1).link(0).ask(0, Follow(1, committed(5, by=(1, 2)))).rounds == 6
    bench = in_open_group(1)
    assert bench.ask(0, Follow(1, committed(5, by=(7,), voters=named(1, 7)))).rounds == 1
    assert bench.ask(0, Follow(1, committed(5, by=(0, 2), voters=named(1, 7)))).rounds == 6
    assert bench.of(VotersChanged) == [VotersChanged((1, 7), 2)]
    assert Bench(1, is_open=True).ask(0, Follow(1, certificate())).rounds == 0


# -- campaigns ---------------------------------------------------------------------------------------------------------


def test_voters_campaign_in_turns_by_rounds_and_seats_and_only_with_a_quorum_of_links():
    bench = Bench(1)
    assert bench.machine.timer == 2.25 and bench.link(2).machine.timer == 1.25
    assert bench.answer(2, Consult(1, 0), VoterState(4, 3)).machine.timer == 2.25
    assert bench.link().machine.timer == math.inf
    assert bench.do("tick", 10.0).link(0).machine.timer == 12.25
    assert not bench.do("tick", 12.2).sent(Stand)
    assert bench.stand() == Stand(5, 0) and bench.machine.voter.term == 1


def test_a_candidate_that_fails_tries_less_often_and_above_the_terms_that_it_has_heard_of():
    bench = Bench(1).link(2)
    pauses = []
    for term in range(10, 50, 10):
        now = bench.machine.timer
        bench.answer(2, bench.stand(), Promised(refusal=Refusal("no", term, 0)))
        pauses.append(bench.machine.timer - now)
    assert pauses == [2.25, 4.25, 8.25, 8.25] and bench.machine.voter == Voter(RUN)
    now = bench.machine.timer
    assert (unanswered := bench.stand()) == Stand(41, 0) and bench.machine.timer == now + 2
    assert not bench.do("tick", now + 2).answer(2, unanswered, Promised()).machine.leads


def test_a_promise_gives_the_candidate_time():
    bench = Bench(1).do("tick", 2.0)
    bench.ask(2, Stand(2, 0))
    assert bench.machine.timer == 4.25


def test_a_candidate_counts_each_voter_once_and_only_for_this_campaign():
    bench = Bench(1, 5)
    stand = bench.stand()
    bench.answer(2, stand, Promised()).answer(2, stand, Promised()).answer(7, stand, Promised())
    bench.answer(3, Stand(9, 0), Promised()).answer(0, stand, None)
    assert not bench.machine.leads
    assert bench.answer(4, stand, Promised()).machine.leadership == Leadership(2, 1)
    assert bench.out[0] == SaveVote(Voter(RUN, 2, 1, None)) and set(bench.sent(Follow)) == {0, 2, 3, 4}


@pytest.mark.parametrize("holder", [1, 2, 3])
def test_the_winner_must_propose_what_was_endorsed_in_the_highest_term(holder):
    endorsed = {seat: certificate(term=2, model="old") for seat in (1, 2, 3)}
    endorsed[holder] = certificate(term=3, model="new")
    bench = Bench(1, 5, Voter(RUN, 4, 2, None, endorsed[1]))
    stand = bench.stand()
    bench.answer(2, stand, Promised(endorsed[2])).answer(3, stand, Promised(endorsed[3]))
    assert (pending := bench.machine.pending) == certificate(term=5, model="new")
    assert bench.do("propose", "call", "another", "", ()).error is CourseError
    source = None if holder == 1 else member(holder)
    assert bench.do("certify", "call", pending).of(HoldState) == [HoldState(pending, source, "call")]
    assert bench.sign(Endorse(pending), 2, 4).machine.pending is None


def test_what_was_endorsed_for_an_earlier_round_binds_nobody():
    bench = Bench(1, voter=Voter(RUN, committed=committed()))
    bench.answer(2, bench.stand(), Promised(certificate()))
    assert bench.machine.leads and bench.machine.pending is None


def test_a_candidate_that_is_behind_learns_the_round_and_does_not_lead():
    bench = Bench(1)
    stand = bench.stand()
    bench.answer(2, stand, Promised(refusal=Refusal("behind", 1, 1, committed()))).answer(0, stand, Promised())
    assert bench.machine.voter.rounds == 1 and not bench.machine.leads


def test_a_candidate_that_has_promised_its_term_to_another_does_not_lead():
    bench = Bench(1)
    stand = bench.stand()
    bench.ask(2, stand)
    assert not bench.answer(0, stand, Promised()).machine.leads


def test_a_candidate_yields_to_a_higher_leader_that_appears_while_it_saves():
    bench = Bench(1)
    bench.writes = False
    bench.answer(0, bench.stand(), Promised()).ask(2, Follow(3, None))
    assert bench.do("done").machine.leadership == Leadership(3, 2)


def test_a_candidate_does_not_take_office_once_it_has_a_leader_or_is_stopped():
    bench = Bench(1)
    bench.writes = False
    stand = bench.stand()
    bench.do("learn", None, member(0), committed()).answer(2, stand, Promised()).ask(0, Follow(1, None))
    assert not bench.do("failed", LinkError("gone")).of(SaveVote) and bench.machine.leadership == Leadership(1, 0)
    stopped = Bench(1)
    stopped.writes = False
    assert not stopped.answer(2, stopped.stand(), Promised()).do("stop").do("done").machine.leads


def test_only_the_first_leader_goes_on_after_a_restart_and_with_what_it_has_proposed():
    assert Bench(0, voter=Voter(RUN, accepted=certificate())).machine.pending == certificate()
    assert not Bench(0, voter=Voter(RUN, 2, 0, 0)).machine.leads
    assert not Bench(0, voter=Voter(RUN, committed=committed(term=2))).machine.leads


def test_a_stopped_machine_only_answers():
    bench = Bench(0).do("stop")
    assert not bench.machine.leads and bench.machine.timer == math.inf and not bench.out
    assert bench.ask(1, Stand(2, 0)) == Promised()


# -- leading -----------------------------------------------------------------------------------------------------------


def test_a_leader_saves_before_it_asks_and_before_it_announces():
    bench = Bench(0, 5)
    request = bench.propose()
    assert [type(each) for each in bench.out] == [HoldState, SaveVote, *[SendRequest] * 4]
    assert bench.sign(request, 1, 1).machine.lacking_signatures == 1 and not bench.out
    bench.sign(request, 3)
    assert [type(each) for each in bench.out] == [SaveVote, *[SendRequest] * 4, Resolve]
    assert set(bench.machine.voter.committed.signatures) == set(named(0, 1, 3))
    assert bench.sent(Follow)[4] == Follow(1, bench.machine.voter.committed)
    assert not bench.machine.awaits(member(2), request)


def test_a_wrong_signature_is_blamed_and_a_voter_is_asked_again_after_a_second():
    bench = Bench(0)
    request = bench.propose()
    bench.answer(1, request, Endorsed(sign(2, request.certificate)))
    assert [each.member for each in bench.of(Blame)] == [member(1)] and bench.machine.voter.committed is None
    assert bench.machine.timer == 1 and bench.do("tick", 1.0).sent(Endorse) == {1: request}
    assert bench.sign(request, 7).machine.voter.committed is None


def test_a_leader_tells_new_links_those_who_ask_and_those_who_are_behind():
    bench = Bench(0).link(1)
    follow = Follow(1, bench.commit(1))
    assert bench.link(1, 2).sent(Follow) == {2: follow}
    bench.ask(1, Consult(1, 0))
    assert bench.sent(Follow) == {1: follow}
    assert bench.answer(2, bench.propose(), Endorsed(refusal=Refusal("behind", 1, 0))).sent(Follow) == {2: follow}


@pytest.mark.parametrize(
    "refusal",
    [Refusal("higher", 2, 0), Refusal("another leader", 1, 0), Refusal("over", 1, 1, committed(term=2))],
    ids=lambda refusal: refusal.reason,
)
def test_a_leader_gives_up_when_a_voter_knows_of_another(refusal):
    bench = Bench(0)
    bench.answer(1, bench.propose(), Endorsed(refusal=refusal))
    assert bench.error is Deposed and not bench.machine.leads


def test_a_leader_gives_up_when_it_hears_of_a_higher_term_or_a_later_round():
    assert not Bench(0).answer(1, Follow(1, None), VoterState(2, 0)).machine.leads
    assert not Bench(1).win(2).do("learn", None, member(2), committed(1)).machine.leads


def test_a_leader_goes_on_if_its_pending_round_was_committed_already():
    bench = Bench(1)
    bench.answer(2, bench.stand(), Promised(certificate())).do("certify", "call", certificate(term=2))
    bench.answer(0, Endorse(certificate(term=2)), Endorsed(refusal=Refusal("over", 1, 1, committed())))
    assert Resolve("call", committed()) in bench.out and bench.commit(2).round == 1


def test_a_leader_without_a_quorum_of_links_gives_up_after_a_second_or_for_a_candidate():
    bench = Bench(0, 5)
    assert bench.ask(1, Stand(2, 0)).refusal is not None
    assert bench.link(1).do("tick", 0.9).link(1, 2).do("tick", 5.0).machine.leads
    assert bench.link(1).machine.timer == 6 and not bench.do("tick", 6.0).machine.leads
    stranded = Bench(0, 5).link(1)
    assert stranded.ask(1, Stand(2, 0)) == Promised() and not stranded.machine.leads


def test_only_a_leader_proposes_in_its_term_for_the_next_round_and_one_thing_at_a_time():
    assert Bench(1).do("propose", "call", "model", "", ()).error is Deposed
    assert Bench(0).do("certify", "call", certificate(term=2)).error is Deposed
    assert Bench(0).do("certify", "call", certificate(3)).error is CourseError
    bench = Bench(0)
    request = bench.propose()
    assert bench.do("certify", "second", request.certificate).error is CourseError
    assert bench.do("withdraw", "call").machine.pending == request.certificate
    assert bench.do("certify", "third", request.certificate).sent(Endorse)


def test_a_proposal_of_an_earlier_term_is_not_made_in_a_later_one():
    bench = Bench(0).do("resign")
    bench.writes = False
    bench.answer(1, bench.stand(), Promised()).do("propose", "call", "model", "", ()).do("done")
    assert bench.machine.leads and bench.error is Deposed


def test_a_leader_that_learns_its_round_while_the_last_signature_comes_keeps_its_electorate():
    bench = in_open_group(1, size=5)
    grown = certificate(1, voters=named(*range(5)), seats=named(*range(5)))
    bench.answer(2, bench.stand(), Promised(grown)).do("certify", "call", pending := bench.machine.pending)
    bench.writes = False
    signed = replace(grown, signatures={peer(seat): sign(seat, grown) for seat in (0, 2)})
    bench.do("learn", None, member(0), signed).sign(Endorse(pending), 2).do("done").do("done")
    assert Resolve("call", signed) in bench.out and not bench.machine.leads


def test_a_leader_that_cannot_get_the_pending_state_gives_up():
    bench = Bench(1)
    bench.answer(2, bench.stand(), Promised(certificate()))
    bench.writes = False
    bench.do("certify", "call", bench.machine.pending).do("failed", LinkError("gone"))
    assert bench.error is Deposed and not bench.machine.leads


# -- seats and voters --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("voters", "goes_on"), [((0, 1, 2, 3), True), ((0, 1, 2, 3, 4), False), ((0, 2), False)])
def test_a_leader_goes_on_only_as_one_of_voters_that_overlap_with_those_that_backed_it(voters, goes_on):
    bench = in_open_group(1, size=5)
    bench.answer(2, bench.stand(), Promised(certificate(1, voters=named(*voters), seats=named(*range(5)))))
    pending = bench.machine.pending
    bench.do("certify", "call", pending).sign(Endorse(pending), 2)
    assert bench.machine.voter.rounds == 2 and bench.sent(Follow) and bench.machine.leads == goes_on


@pytest.mark.parametrize(("leader", "sizes"), [(0, [6, 6, 6]), (1, [4, 5, 6])])
def test_members_that_have_answered_are_voted_in_one_at_a_time_after_the_first_term(leader, sizes):
    bench = in_open_group(leader, seats=named(*range(7)), size=7)
    if leader:
        bench.win(2)
    for seat in set(range(6)) - {leader}:
        bench.answer(seat, Consult(1, 1), VoterState(1, 1))
    found = [bench.commit(*sorted(set(bench.machine.voters) - {leader})[: bench.machine.quorum - 1]) for _ in sizes]
    assert [len(each.voters) for each in found] == sizes and not bench.machine.has_changes


def test_an_absent_voter_is_voted_out_but_not_below_three():
    bench = in_open_group(0, voters=range(4), size=4).link(1, 2)
    for seat in (1, 2):
        bench.answer(seat, Follow(1, None), VoterState(1, 1))
    assert bench.machine.has_changes and bench.commit(1, 2).voters == named(0, 1, 2)
    assert not bench.link(1).machine.has_changes


def test_a_seat_is_given_by_the_leader_once_it_is_committed():
    assert in_open_group(1).do("admit", "asks", "new").error is Deposed
    bench = in_open_group(0).do("admit", "asks", "new").do("admit", "too", "newer")
    assert not bench.out and bench.machine.has_changes
    last = bench.commit(1)
    assert {Resolve("asks", 3), Resolve("too", 4)} <= {each for each in bench.of(Resolve) if each.ticket != "call"}
    assert last.seats == {**named(0, 1, 2), "new": 3, "newer": 4} and last.voters == named(0, 1, 2)
    assert not bench.do("admit", "gone", "third").do("withdraw", "gone").machine.has_changes
    assert bench.do("admit", "late", "third").do("resign").error is Deposed


def test_who_asks_again_during_a_round_does_not_get_the_seat_in_it():
    bench = in_open_group(0).do("admit", "first", "new")
    request = bench.propose()
    assert bench.do("admit", "second", "new").error is Deposed
    assert [each.ticket for each in bench.sign(request, 1).of(Resolve)] == ["call"]
    assert bench.commit(1).seats["new"] == 4 and Resolve("second", 4) in bench.out


def test_a_voter_that_asks_again_is_voted_out_before_it_gets_a_new_seat():
    bench = in_open_group(0).link(1).do("admit", "asks", peer(2))
    assert bench.commit(1).voters == named(0, 1) and len(bench.of(Resolve)) == 1
    assert bench.commit(1).seats[peer(2)] == 3 and Resolve("asks", 3) in bench.out


@pytest.mark.parametrize("ghost", [Claim(peer(2), 3), Claim(peer(8), 2), Claim(peer(8), 4)])
def test_a_member_in_another_seat_than_the_committed_one_counts_for_nothing(ghost):
    seats = named(0, 1, 2, 4)
    leader = in_open_group(0, seats=seats).link(ghost)
    assert leader.machine.members == [] and leader.machine.lacking_voters == 1
    leader.ask(ghost, Consult(9, 1))
    assert leader.machine.leads and not leader.machine.has_changes
    assert not leader.do("propose", "call", "model", "", ()).sent(Endorse)
    voter = in_open_group(1, seats=seats).link(ghost)
    assert voter.ask(ghost, Stand(9, 1)).refusal and voter.ask(ghost, Endorse(certificate(1, term=9))).refusal
    voter.ask(ghost, Follow(9, None))
    assert voter.machine.leadership is None


def test_a_member_that_has_forgotten_its_votes_neither_signs_for_its_old_seat_nor_campaigns():
    bench = in_open_group(3, own=2)
    assert bench.ask(0, Endorse(certificate(1))).refusal is not None and bench.machine.timer == math.inf


def test_a_member_that_is_behind_follows_a_leader_whose_new_seat_it_does_not_know_yet():
    bench = in_open_group(1).link(moved := Claim(peer(2), 3))
    bench.ask(moved, Follow(4, committed(5, term=4)))
    assert bench.machine.leadership == Leadership(4, 3)


def test_a_voter_whose_link_returns_is_not_voted_out():
    bench = in_open_group(0, voters=range(4), size=4)
    for seat in (1, 2, 3):
        bench.answer(seat, Follow(1, None), VoterState(1, 1))
    assert not bench.link(1, 2).link(1, 2, 3).machine.has_changes


def test_a_seat_that_no_leader_has_given_is_not_recorded():
    bench = in_open_group(0).link(1, 2, 7)
    assert not bench.answer(7, Follow(1, None), VoterState(1, 0)).machine.has_changes


def test_the_oldest_absent_seats_are_pruned_but_never_the_highest():
    bench = in_open_group(0, seats=named(*range(MOST_SEATS + 2))).link(1, 3)
    assert set(bench.commit(1).seats.values()) == set(range(MOST_SEATS + 2)) - {4, 5}
    crowded = in_open_group(0, seats=named(*range(MOST_SEATS + 2))).link(*range(1, MOST_SEATS + 1))
    assert MOST_SEATS + 1 in crowded.commit(1).seats.values()


def lowest(first, taken):
    return first


def test_an_early_seat_is_given_at_once_and_named_by_the_next_certificate():
    with pytest.raises(Deposed):
        in_open_group(1, seats_early=True).machine.give_seat("new", lowest)
    bench = in_open_group(0, seats_early=True)
    assert [bench.machine.give_seat(each, lowest) for each in ("new", "newer")] == [3, 4]
    for seat in (1, 3):
        with pytest.raises(CourseError, match=f"seat {seat} is taken"):
            bench.machine.give_seat("third", lambda *_, seat=seat: seat)
    assert bench.commit(1).seats == {**named(0, 1, 2), "new": 3, "newer": 4} and not bench.machine.has_changes


def test_a_later_leader_gives_other_early_seats_and_records_those_that_members_bring():
    bench = in_open_group(1, seats_early=True).win(2).link(0, 2, 3)
    assert bench.machine.give_seat("new", lowest) == 103
    assert bench.commit(2).seats == {**named(0, 1, 2, 3), "new": 103}


def test_an_early_seat_is_none_that_the_pending_round_names():
    bench = in_open_group(1, seats_early=True)
    bench.answer(2, bench.stand(), Promised(certificate(1, voters=named(0, 1, 2), seats=named(0, 1, 2, 500))))
    assert bench.machine.give_seat("new", lowest) == 501
    with pytest.raises(CourseError):
        bench.machine.give_seat("newer", lambda *_: 500)


def test_early_seats_are_pruned_too():
    bench = in_open_group(0, seats=named(*range(MOST_SEATS)), seats_early=True)
    for number in range(MOST_SEATS + 5):
        bench.machine.give_seat(f"new {number}", lowest)
    bench.commit(1)
    assert len(bench.commit(1).seats) == MOST_SEATS and not bench.machine.has_changes


def test_a_voter_with_a_new_early_seat_is_voted_out_first():
    bench = in_open_group(0, seats_early=True).link(1)
    assert bench.machine.give_seat(peer(2), lowest) == 3 and not bench.machine.has_changes
    first = bench.link(1, Claim(peer(2), 3)).commit(1)
    second = bench.commit(1)
    assert first.voters == named(0, 1) and (first.seats[peer(2)], second.seats[peer(2)]) == (2, 3)


def test_the_voters_of_a_release_that_named_no_seats_keep_theirs():
    assert in_open_group(0, voters=(0, 1, 70), seats={}, seats_early=True).link(1).commit(1).seats == named(0, 1, 70)


def test_a_restarted_first_leader_is_in_doubt_until_a_quorum_has_answered():
    first = Bench(0)
    assert not first.machine.may_be_superseded
    first.commit(1)
    bench = Bench(0, voter=first.machine.voter)
    assert bench.machine.leads and bench.machine.may_be_superseded
    assert not bench.answer(1, bench.sent(Follow)[1], VoterState(1, 1)).machine.may_be_superseded


def test_a_leader_without_progress_gives_up_and_campaigns_last():
    bench = Bench(0)
    assert bench.do("note_stall", 59.0, 60.0).machine.leads
    assert not bench.do("note_stall", 60.0, 60.0).machine.leads
    assert bench.of(LeaderStalled) == [LeaderStalled(60.0)]
    assert bench.sent(Consult).keys() == {1, 2}, "that makes its followers look for another leader"
    assert bench.machine.timer > Bench(2).machine.timer


def test_a_leader_after_one_that_has_committed_nothing_has_twice_the_time():
    bench = Bench(1).win(2)
    assert bench.do("note_stall", 119.0, 60.0).machine.leads
    assert not bench.do("note_stall", 120.0, 60.0).machine.leads


# -- lost messages, and members that leave -----------------------------------------------------------------------------


def test_a_leader_repeats_its_announcement_until_it_is_answered():
    bench = Bench(0)
    follow = bench.sent(Follow)[1]
    bench.answer(2, follow, VoterState(1, 0))
    for _ in range(2):
        assert bench.answer(1, follow, None).sent(Follow) == {}
        assert bench.do("tick", bench.machine.timer).sent(Follow) == {1: follow}
    assert bench.answer(1, follow, VoterState(1, 0)).machine.timer == math.inf


def test_a_member_without_a_leader_asks_again_if_its_question_is_lost():
    bench = Bench(2)
    consult = bench.sent(Consult)[0]
    assert bench.answer(0, consult, None).sent(Consult) == {}
    assert bench.do("tick", bench.machine.timer).sent(Consult) == {0: consult}


def test_members_that_leave_are_voted_out_one_by_one_and_the_leader_last():
    bench = in_open_group(0, voters=range(5), size=5)
    for seat in range(1, 5):
        bench.answer(seat, Follow(1, None), VoterState(1, 1))
    bench.do("release", {peer(0), peer(1)}, None)
    assert not bench.machine.has_changes
    bench.do("release", {peer(0), peer(1)}, 3)
    assert bench.commit(1, 2).voters == named(0, 2, 3, 4)
    assert bench.commit(2, 3).voters == named(2, 3, 4)
    assert not bench.machine.leads
