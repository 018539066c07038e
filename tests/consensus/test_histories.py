"""The real consensus in all histories of a small group, and in random ones of five members."""

import pytest

from p2pfl.consensus import seating
from p2pfl.consensus.actions import HoldState, SaveVote
from p2pfl.consensus.messages import Endorse, Follow
from tests.consensus.cluster import Cluster
from tests.consensus.histories import Histories
from tests.sweeps import full

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "terms",
    [{1: 2}, {1: 2, 2: 2}, {0: 2, 1: 2}, {1: 3}],
    ids=["one candidate", "two candidates", "the first leader campaigns too", "three terms"],
)
def test_all_histories_of_three_voters_and_one_round(terms):
    histories = Histories(terms)
    histories.explore()
    for seat, term in terms.items():  # each candidate has both inherited a value and chosen its own
        assert {(term, "of seat 0 in term 1"), (term, f"of seat {seat} in term {term}")} <= histories.outcomes


def shake(cluster, steps):
    """Do single steps in any order, with faults between any two of them."""
    rng = cluster.rng
    unrest = rng.choice([0.003, 0.01, 0.03])
    cluster.disk_failures = rng.choice([0, 0.03])
    late = []
    for _ in range(steps):
        busy = [host for host in cluster.hosts if host.outputs]
        if rng.random() < unrest:
            fault(cluster, rng.choice([host for host in cluster.running if host.machine.leads] + cluster.hosts))
        elif late and rng.random() < 0.02:
            cluster.deliver(late.pop(rng.randrange(len(late))))
        elif busy and rng.random() < 0.7:
            cluster.perform(rng.choice(busy))
        elif cluster.letters and rng.random() < 0.95:
            letter = cluster.letters.pop(rng.randrange(len(cluster.letters)))
            cluster.deliver(letter, is_lost=rng.random() < 0.08)
            if rng.random() < 0.1:
                late.append(letter)
        elif not busy:
            cluster.wait(rng.expovariate(2))
            for leader in [host for host in cluster.running if host.machine.leads]:
                cluster.ask_for_seat(rng.choice(cluster.hosts), leader)
                cluster.propose(leader)
            cluster.start(rng.choice(cluster.hosts))
    cluster.letters += late
    cluster.disk_failures = 0


def fault(cluster, host):
    rng = cluster.rng
    match rng.choice(["crash", "restart", "part", "part", "heal", "heal", "folder", "forge", "resign", "withdraw"]):
        case "crash":
            cluster.crash(host)
        case "restart":
            cluster.crash(host)
            cluster.start(host)
        case "part":
            cluster.part(*rng.sample(range(5), rng.randint(1, 2)))
        case "heal":
            cluster.part()
        case "folder" if cluster.is_open and can_do_without(cluster, host):
            cluster.lose_folder(host)
        case "forge" if host.machine is not None and cluster.ledger.chosen:
            cluster.forge(host)
        case "resign" if host.machine is not None:
            cluster.tell(host, "resign")
        case "withdraw" if host.call is not None:
            cluster.tell(host, "withdraw", host.call)
            host.call = None


def can_do_without(cluster, host):
    """Whether a quorum keeps its folders, and knows the last round."""
    others = [other for other in cluster.hosts if other is not host and other.seat is not None]
    rounds = len(cluster.ledger.chosen)
    current = {other.claim for other in others if other.vote.rounds == rounds}
    writes = [write for other in cluster.hosts for write in other.outputs]
    drafts = [write.certificate for write in writes if isinstance(write, HoldState)]
    drafts += [write.voter.accepted for write in writes if isinstance(write, SaveVote)]
    proposed = [each.voters for each in (*drafts, *(other.vote.accepted for other in cluster.hosts)) if each]
    survive = all(2 * sum(named.get(other.id) == other.seat for other in others) > len(named) for named in proposed)
    return survive and cluster.ledger.is_quorum(current, rounds)


def batches(first, last):
    return [range(start, start + 10) for start in range(first, last, 10)]


@pytest.mark.parametrize("is_open", [False, True], ids=["closed", "open"])
@pytest.mark.parametrize("seeds", [range(10), *batches(10, 80), *map(full, batches(80, 1000))], ids=str)
def test_five_members_keep_all_invariants_and_go_on_once_the_faults_stop(seeds, is_open, monkeypatch):
    monkeypatch.setattr(seating, "MOST_SEATS", 4)
    for seed in seeds:
        print("seed", seed)
        cluster = Cluster(5, is_open=is_open, seed=seed)
        shake(cluster, 2500)
        recover(cluster)


def recover(cluster):
    for number in range(5):  # a message is only lost with its link
        cluster.part(number)
    cluster.part()
    for host in cluster.hosts:
        cluster.start(host)
    goal = len(cluster.ledger.chosen) + 3
    cluster.run_until(lambda: cluster.all_vote() and all(host.vote.rounds >= goal for host in cluster.hosts))


@pytest.mark.smoke
def test_a_leader_does_not_go_on_with_voters_that_may_have_chosen_another_round():
    """The first term adds two voters at once. These and the old leader choose a round, unknown to the new leader."""
    cluster = Cluster(5, is_open=True)
    founder, second, _, *late = cluster.hosts
    cluster.part(3, 4)
    cluster.run_until(lambda: len(founder.machine.voters) == 3)
    cluster.part()
    cluster.run_until(lambda: all(host.seat for host in late))
    cluster.is_lost = lambda letter: isinstance(letter.request, Follow) and letter.asked.seat in (1, 2)
    cluster.run_until(lambda: len(founder.machine.voters) == 5)
    cluster.part(1, 2)
    cluster.is_lost = lambda letter: letter.is_reply and isinstance(letter.request, Endorse) and letter.asker.seat == 0
    unknown = founder.vote.rounds
    cluster.run_until(lambda: unknown in cluster.ledger.chosen)
    cluster.run_until(lambda: second.vote.rounds == unknown)
    cluster.part(0)
    cluster.run_until(lambda: second.vote.rounds > unknown)
    assert cluster.ledger.chosen[unknown].state in second.held


def test_the_seats_stay_few_while_many_members_come_and_go(monkeypatch):
    monkeypatch.setattr(seating, "MOST_SEATS", 5)
    cluster = Cluster(20, is_open=True)
    founder, _, _, away, *passing = cluster.hosts
    cluster.part(*range(4, 20))
    cluster.run_until(lambda: len(founder.machine.voters) == 4)
    cluster.crash(away)
    for number, host in enumerate(passing, start=4):
        cluster.part(0, 1, 2, 3, number)
        cluster.run_until(lambda host=host: host.id in founder.machine.lineup.voters)
        cluster.crash(host)
    cluster.run_until(lambda: len(founder.machine.voters) == 3 and not founder.machine.has_changes)
    assert len(founder.machine.lineup.seats) == 5 and away.id not in founder.machine.lineup.seats
    cluster.start(away)
    cluster.run_until(lambda: founder.machine.lineup.voters.get(away.id) == 3)
