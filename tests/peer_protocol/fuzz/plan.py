"""Draws the settings of a trial: the group, its script, and the time that each member takes."""

import math
from typing import NamedTuple

LONGEST_ROUND = 6 * 3600
ROUND_SECONDS = {1: 36, 8: 20, 70: 20, 400: 14, 2000: 7, LONGEST_ROUND: 3}  # in percent; long ones cost more CPU time


class Metric(NamedTuple):
    """A further call in each round, or in every few."""

    place: int
    is_before_mean: bool
    period: int
    name: str


class Delay(NamedTuple):
    """One member takes much longer: in each training from a round on, or in a periodic evaluation."""

    member: int
    first_round: int
    seconds: float
    is_periodic: bool


class Plan:
    def __init__(self, rng):
        self._draw_group(rng)
        self._draw_script(rng)
        self._draw_times(rng)
        self._draw_roles(rng)
        self.episodes = rng.choice([0, 0, 1] if self.delay else [3] if self.seconds == 1 else [0, 1, 2, 3])

    def _draw_group(self, rng):
        (self.seconds,) = rng.choices(list(ROUND_SECONDS), ROUND_SECONDS.values())  # of the slowest member's training
        self.count = rng.choice([3, 3, 4, 4, 4, 5, 5, 6, 7, 9] if self.seconds == 1 else [3, 4, 4, 4, 5, 5])
        self.is_masked = rng.random() < 0.9
        self.fewest = 3 if self.is_masked else 1
        self.is_sliced = rng.random() < 0.3
        self.latency = rng.choice([0.002, 0.03, 0.08])
        self.mbps = rng.choice([math.inf] * 4 + [0.3, 2])
        self.patience = rng.choice([0] * 5 + [100, math.inf, math.inf])

    def _draw_script(self, rng):
        self.has_rounds = rng.random() < 0.65
        self.momentum = rng.choice([0, 0, 0.5]) if self.has_rounds else 0
        self.overlap = self.has_rounds and rng.random() < 0.3
        self.bits = rng.choice([32, 32, 32, 32, 16, 8]) if self.is_masked else 32
        self.has_matrices = self.bits < 32 or self.mbps < math.inf
        self.has_keys = rng.random() < 0.4  # also for the metrics that have names
        is_named = not self.has_rounds or rng.random() < 0.3  # outside of rounds, trees of one shape need names
        before, after = rng.choice([(0, 0), (0, 0), (0, 1), (0, 2), (0, 2), (1, 0), (2, 0), (1, 1)])
        self.metrics = [
            Metric(place, place < before, rng.choice([1, 1, 2, 3]), f"metric {place}" if is_named else "")
            for place in range(before + after)
        ]

    def _draw_times(self, rng):
        spread = rng.choice([1.05, 3, 30])
        exponents = [0, 1, *(rng.choice([0, rng.random(), 1, 1]) for _ in range(self.count - 2))]
        rng.shuffle(exponents)
        self.trainings = [self.seconds / spread**exponent for exponent in exponents]
        self.is_erratic = self.seconds == 1 and rng.random() < 0.7
        self.delay = None
        self.least_rounds = 3
        usual_limit = max(60, 10 * self.seconds)
        if usual_limit < LONGEST_ROUND and rng.random() < (0.2 if self.seconds == 1 else 0.6):
            # Just within the limit, or so far beyond it that the others make a few rounds meanwhile.
            seconds = usual_limit + self.seconds * rng.choice([-0.5, 1.5, 2, 3, 4])
            is_periodic = rng.random() < 0.35
            self.delay = Delay(rng.randrange(self.count), rng.choice([0, 1, 2, 2, 2, 3, 3, 6]), seconds, is_periodic)
            self.least_rounds = self.delay.first_round + 5

    def _draw_roles(self, rng):
        """Three members have no role, so that a sum is possible in every round."""
        spare = rng.sample(range(self.count), self.count - 3)
        self.strict = spare.pop() if spare and self.is_masked and rng.random() < 0.25 else None  # has a policy
        self.strict_size = rng.choice([4, self.count])  # of the smallest sum that this policy allows
        self.watcher = spare.pop() if spare and rng.random() < 0.3 else None
        self.latecomer = spare.pop() if spare and rng.random() < 0.3 else None

    def weight(self, member, round):
        return 0 if member == self.watcher and round % 3 == 1 else 1

    def metrics_of(self, round, *, before_mean):
        due = [metric for metric in self.metrics if (round + 1) % metric.period == 0]
        return [metric for metric in due if metric.is_before_mean == before_mean]

    def training_seconds(self, member, round):
        if self._is_delayed(member, round) and not self.delay.is_periodic:
            return self.delay.seconds
        return self.trainings[member]

    def long_evaluation_seconds(self, member, round):
        if self._is_delayed(member, round) and self.delay.is_periodic and (round - self.delay.first_round) % 3 == 0:
            return self.delay.seconds
        return 0

    def _is_delayed(self, member, round):
        return self.delay is not None and self.delay.member == member and round >= self.delay.first_round

    @property
    def longest_round(self):
        return 1.5 * self.seconds + (self.delay.seconds if self.delay else 0)

    def willing(self, members):
        """Those of these members whose policies allow a sum among them."""
        return [member for member in members if member != self.strict or len(members) >= self.strict_size]

    def are_enough(self, members):
        """Whether these members can make a masked sum in every round."""
        return len(self.willing(set(members) - {self.watcher})) >= 3
