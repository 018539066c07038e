"""The vote for a founder: never two, in any order of events, and always one once a majority is linked."""

import itertools
import random
from collections.abc import Collection, Iterator
from typing import NamedTuple

import pytest

from p2pfl.consensus.founder_vote import Bid, FounderVote, VoterStance


class Hosts:
    """Hosts whose stances are in flight until they are delivered: late, twice or never."""

    def __init__(self, names: str) -> None:
        self.majority = len(names) // 2 + 1
        self.votes = {name: FounderVote(name, "first") for name in names}
        self.sent: dict[str, list[VoterStance]] = {name: [] for name in names}
        self._starts = itertools.count()

    @property
    def founders(self) -> list[str]:
        return [name for name, vote in self.votes.items() if vote.stance.phase == "founder"]

    def step(self, name: str, reached: Collection[str]) -> None:
        self.votes[name].step((0, 0), set(reached) - {name}, self.majority)
        self.sent[name].append(self.votes[name].stance)

    def restart(self, name: str) -> None:
        if name not in self.founders:  # it has a run, and votes no more
            self.votes[name] = FounderVote(name, str(next(self._starts)), self.votes[name].promise)
            self.sent[name] = []  # its links have ended

    def settle(self, linked: str) -> None:
        for name in linked * 5:
            self.step(name, linked)
            for other in set(linked) - {name}:
                self.votes[other].hear(name, self.votes[name].stance)


@pytest.mark.slow
@pytest.mark.parametrize("names", ["ab", "abc", "abcd", "abcde"])
def test_any_history_has_one_founder_at_most_and_leads_to_one(names: str) -> None:
    split_votes = 0
    for seed in range(200):
        draw = random.Random(seed)
        hosts = Hosts(names)
        for _ in range(draw.randrange(40 * len(names) ** 2)):
            name, other = draw.sample(names, 2)
            chance = draw.random()
            if chance < 0.03:
                hosts.restart(name)
            elif chance < 0.4:
                hosts.step(name, [each for each in names if draw.random() < 0.7])
            elif hosts.sent[other]:
                hosts.votes[name].hear(other, draw.choice(hosts.sent[other][-3:]))
        split_votes += len({vote.stance.backs for vote in hosts.votes.values()} - {None}) > 1
        hosts.settle(names)
        assert len(hosts.founders) == 1, seed
    assert split_votes, "the histories are hard enough"


class State(NamedTuple):
    """Three hosts, each with the stances that it has heard."""

    stances: tuple[VoterStance, ...]
    heard: tuple[tuple[tuple[str, VoterStance], ...], ...]

    def vote_of(self, host: int) -> FounderVote:
        vote = FounderVote("abc"[host], "")
        vote.stance = self.stances[host]
        vote.heard = dict(self.heard[host])
        return vote

    def having(self, host: int, vote: FounderVote) -> State:
        stances = (*self.stances[:host], vote.stance, *self.stances[host + 1 :])
        return State(stances, (*self.heard[:host], tuple(sorted(vote.heard.items())), *self.heard[host + 1 :]))

    def successors(self) -> Iterator[State]:
        """A host hears one other and reaches only that or both, or is cut off, or restarts once."""
        for host, other in itertools.permutations(range(3), 2):
            for reached in ("", "abc"[other], "abc"):
                vote = self.vote_of(host)
                if reached:
                    vote.hear("abc"[other], self.stances[other])
                vote.step((0, 0), reached, 2)
                yield self.having(host, vote)
        for host, stance in enumerate(self.stances):
            if stance.phase == "voting" and all(each.process == "first" for each in self.stances):
                yield self.having(host, FounderVote("abc"[host], "second", self.vote_of(host).promise))


@pytest.mark.slow
def test_no_order_of_six_events_gives_three_hosts_two_founders() -> None:
    free = VoterStance("first", rank=(0, 0))
    heard = tuple(tuple((other, free) for other in "abc" if other != name) for name in "abc")
    newest = {State((free,) * 3, heard)}
    seen, founders = set(newest), set[int]()
    for _ in range(6):
        newest = {after for state in newest for after in state.successors()} - seen
        seen |= newest
    for state in seen:
        found = [host for host, stance in enumerate(state.stances) if stance.phase == "founder"]
        assert len(found) <= 1, state
        founders.update(found)
    assert founders == {0, 1}, "the host of the worst rank never needs to bid"


def test_a_minority_has_no_founder_and_a_majority_needs_nobody_else() -> None:
    hosts = Hosts("abcde")
    hosts.settle("ab")
    assert not hosts.founders
    hosts.settle("cde")
    assert hosts.founders == ["c"]
    hosts.settle("abcde")
    assert hosts.founders == ["c"]


def test_the_backer_of_a_founder_helps_no_other_after_its_restart() -> None:
    hosts = Hosts("abc")
    hosts.settle("ab")
    hosts.restart("b")
    hosts.settle("bc")
    assert hosts.founders == ["a"]


def test_a_bidder_that_has_restarted_frees_its_backer() -> None:
    backer = FounderVote("b", "first", Bid("a", "first", 1))
    backer.hear("a", VoterStance("second"))
    backer.step((0, 1), "a", 2)
    assert backer.promise is None


def test_a_late_stance_frees_nobody() -> None:
    backer = FounderVote("b", "first")
    bid = Bid("a", "first", 1)
    backer.hear("a", VoterStance("first", 2, (0, 0), bid))
    backer.step((0, 1), "a", 2)
    backer.hear("a", VoterStance("first", 1, (0, 0)))
    backer.step((0, 1), "a", 2)
    assert backer.promise == bid


def test_a_host_that_joins_another_run_is_not_counted() -> None:
    bidder = FounderVote("a", "first")
    backer = FounderVote("b", "first")
    backer.step((0, 1), "", 2)
    bidder.hear("b", backer.stance)
    bidder.step((0, 0), "b", 2)
    backer.hear("a", bidder.stance)
    backer.step((0, 1), "a", 2)
    assert backer.promise == bidder.stance.backs is not None
    backer.retire()
    bidder.hear("b", backer.stance)
    bidder.step((0, 0), "b", 2)
    assert bidder.stance.phase == "voting"
