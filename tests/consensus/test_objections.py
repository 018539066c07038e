"""Voters that refuse a state: the leader gives way to enough of them, and nobody is left with its proposal."""

from random import Random

import pytest

from p2pfl.consensus.actions import HoldState
from p2pfl.consensus.messages import Endorse
from tests.consensus.certificates import committed
from tests.consensus.cluster import Cluster
from tests.consensus.test_consensus import Bench
from tests.consensus.test_histories import batches, recover, shake
from tests.sweeps import full


def rounds(cluster, *seats):
    return min(cluster.hosts[seat].vote.rounds for seat in seats)


def with_broken_leader(size, refusing):
    """Seat 0 makes wrong states, which these seats notice."""
    cluster = Cluster(size)
    leader = cluster.hosts[0]
    wrong = set()

    def refuses(host, certificate):
        if host is leader and certificate.state == leader.call:
            wrong.add(certificate.state)
        return certificate.state in wrong and host.seat in refusing

    cluster.refuses = refuses
    return cluster, wrong


@pytest.mark.parametrize(("size", "refusing"), [(3, (1, 2)), (4, (1, 2, 3)), (4, (2, 3)), (5, (2, 3, 4))])
def test_a_refused_leader_gives_way_also_if_some_have_signed_without_a_check(size, refusing):
    cluster, wrong = with_broken_leader(size, refusing)
    cluster.run_until(lambda: rounds(cluster, *range(size)) >= 3)
    assert len(wrong) == 1, "it does not lead again"
    assert not wrong & {each.state for each in cluster.ledger.chosen.values()}


def test_the_wrong_proposal_of_a_leader_that_has_heard_no_refusal_is_not_inherited():
    cluster, wrong = with_broken_leader(3, (1, 2))
    leader = cluster.hosts[0]
    cluster.is_lost = lambda letter: letter.is_reply and letter.asker == leader.claim
    cluster.run_until(lambda: leader.vote.accepted)
    cluster.tell(leader, "resign")
    cluster.run_until(lambda: rounds(cluster, 0, 1, 2) >= 2)
    assert not wrong & {each.state for each in cluster.ledger.chosen.values()}


def test_a_leader_cannot_pass_its_proposal_off_as_committed():
    bench = Bench(1)
    bench.ask(0, Endorse(committed(by=(0,))))
    assert [each.certificate.signatures for each in bench.of(HoldState)] == [{}]


def test_one_voter_that_refuses_everything_deposes_nobody_and_keeps_up():
    cluster = Cluster(3)
    cluster.refuses = lambda host, certificate: host.seat == 1
    cluster.run_until(lambda: rounds(cluster, 0, 1, 2) >= 3)
    assert list(cluster.ledger.leaders) == [1]


def test_a_candidate_that_refuses_a_decided_round_lets_another_finish_it():
    cluster = Cluster(5)
    leader = cluster.hosts[0]
    cluster.refuses = lambda host, certificate: host.seat == 1 and certificate.state == "state 0"
    cluster.is_lost = lambda letter: letter.is_reply and letter.asker == leader.claim
    cluster.run_until(lambda: cluster.ledger.chosen)
    cluster.crash(leader)
    cluster.run_until(lambda: rounds(cluster, 1, 2, 3, 4) >= 2)
    assert cluster.ledger.chosen[0].state == "state 0"


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True], ids=["closed", "open"])
@pytest.mark.parametrize("seeds", [range(3), *map(full, batches(10, 200))], ids=str)
def test_refusals_among_all_other_faults_never_let_two_values_be_chosen(seeds, is_open):
    for seed in seeds:
        cluster = Cluster(5, is_open=is_open, seed=seed)
        cluster.refuses = lambda host, certificate, seed=seed: dislikes(host, certificate.state, seed)
        shake(cluster, 2500)
        cluster.refuses = lambda host, certificate: False
        recover(cluster)


def dislikes(host, state, seed):
    is_doubtful = Random(f"{seed}/{state}").random() < 0.3
    return is_doubtful and state != host.call and Random(f"{seed}/{state}/{host.id}").random() < 0.7
