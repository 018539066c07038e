"""The rules of one voter, and of quorums."""

from dataclasses import replace

import pytest

from p2pfl.consensus.quorums import SignatureCount, is_certified, majority, overlap, same_round
from p2pfl.consensus.voter import Refusal, Voter
from p2pfl.errors import JournalError
from tests.consensus.certificates import RUN, certificate, committed, peer, sign, verify

# -- voters ------------------------------------------------------------------------------------------------------------


def test_a_voter_endorses_the_first_coordinator_without_an_election():
    voter, refusal = Voter(RUN).endorse(certificate(), seat=0)
    assert refusal is None
    assert voter.accepted == certificate() and voter.rounds == 0


def test_it_promises_higher_terms_only_and_each_to_one():
    voter, refusal = Voter(RUN).stand(2, seat=1, rounds=0)
    assert refusal is None and (voter.term, voter.promised, voter.leader) == (2, 1, None)
    assert voter.stand(2, seat=1, rounds=0) == (voter, None)  # asked again: the answer was lost
    for term, seat in ((2, 2), (1, 0)):
        same, refusal = voter.stand(term, seat, rounds=0)
        assert same is voter
        assert refusal == Refusal("term 2 is promised to seat 1", 2, 0)


def test_it_endorses_nothing_of_lower_terms_or_of_somebody_else():
    voter, _ = Voter(RUN).stand(3, seat=1, rounds=0)
    voter, _ = voter.endorse(certificate(term=3), seat=1)
    for term, seat in ((2, 0), (3, 0), (1, 1)):
        same, refusal = voter.endorse(certificate(term=term), seat)
        assert same is voter and refusal.term == 3
    voter, refusal = voter.endorse(certificate(term=4), seat=2)  # it was elected by others
    assert refusal is None and (voter.term, voter.promised, voter.leader) == (4, 2, 2)


def test_one_voter_does_not_use_up_all_terms():
    voter, last = Voter(RUN), 2**53
    assert voter.stand(last, seat=1, rounds=0)[1].reason == f"term {last} is too far above term 1"
    assert voter.endorse(certificate(term=last), seat=1)[1] is not None
    assert not voter.follows(last, seat=1)
    assert voter.next_term(heard=7) == 8
    assert voter.stand(voter.next_term(heard=last), seat=1, rounds=0)[1] is None, "others follow all the same"


def test_who_lost_its_vote_for_another_follows_the_winner():
    """A quorum has promised the term to seat 2: nobody else can lead in it."""
    voter, _ = Voter(RUN).stand(3, seat=1, rounds=0)
    voter, refusal = voter.endorse(certificate(term=3), seat=2)
    assert refusal is None and (voter.promised, voter.leader) == (1, 2)
    assert voter.stand(3, seat=2, rounds=0)[1] is not None
    assert voter.endorse(certificate(term=3), seat=1)[1] is not None


def test_it_endorses_the_next_round_only():
    voter = Voter(RUN).learn(committed(round=4))
    for round, known in ((4, True), (3, True), (6, False)):
        same, refusal = voter.endorse(certificate(round), seat=0)
        assert same is voter and refusal.rounds == 5
        assert refusal.committed == (committed(round=4) if known else None)
    assert voter.endorse(certificate(5), seat=0)[1] is None


def test_it_endorses_one_certificate_in_a_term_and_the_same_one_again():
    voter, _ = Voter(RUN).endorse(certificate(model="a"), seat=0)
    assert voter.endorse(certificate(model="a"), seat=0) == (voter, None)
    same, refusal = voter.endorse(certificate(model="b"), seat=0)
    assert same is voter and refusal.reason == "a different certificate for round 0 was already endorsed in term 1"
    voter, refusal = voter.endorse(certificate(term=2, model="b"), seat=1)
    assert refusal is None and voter.accepted.aggregate_hash == "b"


def test_another_run_is_none_of_its_business():
    assert Voter(RUN).endorse(certificate(run="another"), seat=0)[1].reason == "this voter belongs to run a run"
    assert Voter(RUN).learn(replace(committed(), run="another")).committed is None


def test_who_knows_fewer_rounds_gets_no_promise_but_the_last_round():
    voter = Voter(RUN).learn(committed(round=1))
    same, refusal = voter.stand(9, seat=1, rounds=1)
    assert same is voter
    assert refusal == Refusal("2 rounds are committed, but the candidate knows 1", 1, 2, committed(round=1))
    assert voter.stand(9, seat=1, rounds=2)[1] is None


def test_a_round_that_is_over_is_over():
    voter, _ = Voter(RUN).endorse(certificate(), seat=0)
    voter = voter.learn(committed(round=3))
    assert voter.rounds == 4 and voter.accepted is None
    assert voter.learn(committed(round=2)) is voter
    voter, _ = voter.endorse(certificate(4), seat=0)
    assert voter.learn(committed(round=3)) is voter
    assert voter.accepted == certificate(4)


def test_what_it_kept_is_what_it_was():
    voter, _ = Voter(RUN).learn(committed(round=3)).endorse(certificate(4, term=7), seat=2)
    assert Voter.restored(RUN, voter.state()) == voter
    first = Voter.first(RUN, leader=3)
    assert Voter.restored(RUN, first.state()) == first
    assert Voter.restored(RUN, first.stand(2, seat=4, rounds=0)[0].state()).leader is None


@pytest.mark.parametrize("wrong", [{}, {"term": "x"}, {"accepted": "{"}, {"committed": "[]"}])
def test_what_is_damaged_is_not_restored(wrong):
    with pytest.raises(JournalError, match="saved state of this voter is damaged"):
        Voter.restored(RUN, {**Voter(RUN).state(), **wrong} if wrong else {})


def test_the_next_term_lies_above_that_of_the_last_round():
    assert Voter(RUN).learn(committed(term=6)).next_term(heard=2) == 7


def test_a_vote_and_the_signed_bytes_of_a_release_are_still_the_same():
    stored = '{"run":"a run","round":3,"term":2,"aggregate_hash":"m","contributions":[],"signatures":{"a":"s"}}'
    voter = Voter.restored(RUN, {"term": 2, "promised": 1, "leader": -1, "accepted": "", "committed": stored})
    assert (voter.term, voter.promised, voter.leader, voter.rounds) == (2, 1, None, 4)
    signed = b'{"aggregate_hash":"m","contributions":[],"round":3,"run":"a run","signatures":{},"term":2}'
    assert voter.committed.statement == b"p2pfl round v1\0" + signed


# -- quorums -----------------------------------------------------------------------------------------------------------


def test_voters_overlap_if_they_differ_by_one():
    three = frozenset({0, 1, 2})
    assert overlap(three, three) and overlap(three, three | {3}) and overlap(three, three - {0})
    assert not overlap(three, three | {3, 4}) and not overlap(three, frozenset({1, 2, 3}))


def test_a_tally_counts_genuine_signatures_once():
    tally = SignatureCount(certificate(), quorum=2, verify=verify)
    assert tally.add(peer(1), sign(1, certificate()))
    assert tally.add(peer(1), sign(1, certificate()))
    assert not tally.add(peer(2), sign(1, certificate()))
    assert not tally.add(peer(2), sign(2, certificate(term=2)))
    assert not tally.complete
    assert tally.add(peer(0), sign(0, certificate()))
    assert tally.complete
    assert tally.certificate == committed(by=(0, 1))
    assert is_certified(tally.certificate, {peer(0), peer(1), peer(2)}, 2, verify)


def test_a_certificate_counts_with_a_quorum_of_voters():
    voters = {peer(seat) for seat in range(3)}
    assert not is_certified(committed(by=(0,)), voters, 2, verify)
    assert not is_certified(committed(by=(0, 5, 6)), voters, 2, verify)
    assert not is_certified(replace(committed(by=(0, 1)), aggregate_hash="other"), voters, 2, verify)
    assert not is_certified(committed(by=(0,)).signed(peer(1), sign(2, certificate())), voters, 2, verify)


def test_the_same_round_in_another_term_is_the_same_round():
    assert same_round(committed(term=1), certificate(term=2))
    assert not same_round(certificate(), certificate(model="other"))
    assert not same_round(certificate(), certificate(round=1))


@pytest.mark.parametrize("n", range(1, 9))
def test_two_quorums_share_a_voter_and_a_minority_is_none(n):
    quorum = majority(n)
    assert 2 * quorum > n >= quorum
    assert n - quorum < quorum


def test_a_voter_that_has_forgotten_its_votes_abstains_until_it_is_readmitted_in_a_term():
    voter = Voter.restored(RUN, Voter.forgetful(RUN).state())
    proposal = replace(certificate(), term=3)
    assert voter.stand(3, 1, 0)[1] is not None and voter.endorse(proposal, 1)[1] is not None
    assert voter.endorse(certificate(), 0)[1].term < certificate().term, "the leader of that term would give up"
    voter = voter.readmitted(3, None)
    assert voter.endorse(replace(proposal, term=2), 1)[1] is not None and voter.stand(3, 1, 0)[1] is not None
    assert voter.endorse(proposal, 1)[1] is None
