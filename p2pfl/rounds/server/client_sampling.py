"""Client samplers: they choose which clients take part in a round, at random, by speed, by loss, or by a function."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from random import Random

import msgspec

from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable, taken
from p2pfl.rounds.algorithm import Remembering, RoleState

__all__ = [
    "RANKING_BY_LOSS", "SAMPLERS", "ClientRecord", "Grouped", "Oort", "Own", "PowerOfChoice", "Responsiveness",
    "Sampler", "SamplerSpec", "Uniform",
]  # fmt: skip

RANKING_BY_LOSS = ("power-of-choice", "oort")
SAMPLERS = ("uniform", "responsiveness", "grouped", *RANKING_BY_LOSS)
_KEPT, _TOLD = "seen", "told"


class ClientRecord(msgspec.Struct, frozen=True, array_like=True):
    """The server's last observation of a client."""

    seconds: float
    """The time from the request to the answer. If no answer came, the client would have needed at least this long."""
    num_examples: int | float = 0  # with `float` alone, a restored state would be saved with other bytes
    loss: float | None = None
    round: int = 0


class Sampler(Remembering, ABC):
    """Draws the cohort of a round. What a sampler has learned about clients survives a restart."""

    lazy = False
    """Whether it looks only at the clients that it draws. Such a sampler can handle millions of clients."""

    def __init__(self) -> None:
        self.told: dict[int, ClientRecord] = {}
        """The answers of clients to `course.ask`, by seat. They count until a client is observed. 0 means not told."""

    @abstractmethod
    def draw(self, seats: Sequence[int], admits: Callable[[int], bool], many: int, rng: Random) -> list[int]:
        """Draw `many` of the seats for which `admits` is true, or all of these if there are fewer."""

    def note(self, seat: int, seen: ClientRecord) -> None:
        """Record the outcome of a request to a client. `seen.num_examples` is 0 if the client sent no update."""


@dataclass(frozen=True, slots=True)
class SamplerSpec:
    """The choice of a sampler and its settings; they are explained in FedAvgSettings.

    >>> type(SamplerSpec("responsiveness", favour="slow").sampler()).__name__
    'Responsiveness'
    """

    name: str = "uniform"
    favour: str = "fast"
    candidates: float = 2.0
    groups: int = 10
    by_size: bool = True
    """With `power-of-choice`: whether clients with more examples are more likely candidates. If not, all are equally
    likely.
    """

    def sampler(self) -> Sampler:
        """Create the sampler, without any observations. Raises ConfigError if an import path names no function."""
        if ":" in self.name:
            return Own(self.name)
        match self.name:
            case "responsiveness":
                return Responsiveness(slow=self.favour == "slow")
            case "grouped":
                return Grouped(self.groups)
            case "power-of-choice":
                return PowerOfChoice(self.candidates, by_size=self.by_size)
            case "oort":
                return Oort()
        return Uniform()


class Uniform(Sampler):
    """Draws all clients with equal probability.

    Uses the shuffle of R. A. Fisher and F. Yates, 1938, only as far as needed.
    """

    lazy = True

    def draw(self, seats: Sequence[int], admits: Callable[[int], bool], many: int, rng: Random) -> list[int]:
        return list(islice(filter(admits, _shuffled(seats, rng)), many))


class _Learning(Sampler):
    """A sampler that uses its observations of clients. If a client sends nothing, its time so far is a lower bound."""

    def __init__(self) -> None:
        super().__init__()
        self.seen: dict[int, ClientRecord] = {}

    def draw(self, seats: Sequence[int], admits: Callable[[int], bool], many: int, rng: Random) -> list[int]:
        return self.choose([seat for seat in seats if admits(seat)], many, rng)

    @abstractmethod
    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        """Draw `many` of the linked seats, or all of them if there are fewer."""

    def note(self, seat: int, seen: ClientRecord) -> None:
        before = self.seen.get(seat)
        if before is not None and not seen.num_examples:
            longer = max(before.seconds, seen.seconds)
            seen = ClientRecord(longer, before.num_examples, before.loss, seen.round)
        self.seen[seat] = seen

    def _times(self) -> dict[int, float]:
        """The seconds of the clients that have been observed, or else have told them."""
        told = {seat: each.seconds for seat, each in self.told.items() if each.seconds}
        return told | {seat: each.seconds for seat, each in self.seen.items()}

    def _examples(self) -> dict[int, float]:
        """The examples of the clients that have sent an update, or else have told them."""
        records = (*self.told.items(), *self.seen.items())
        return {seat: each.num_examples for seat, each in records if each.num_examples}

    def state(self) -> RoleState:
        told = {_TOLD: msgspec.json.encode(self.told).decode()} if self.told else {}
        return {**super().state(), _KEPT: msgspec.json.encode(self.seen).decode(), **told}

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self.seen = msgspec.json.decode(str(state[_KEPT]), type=dict[int, ClientRecord])
        self.told = msgspec.json.decode(str(state.get(_TOLD, "{}")), type=dict[int, ClientRecord])


class Responsiveness(_Learning):
    """Prefers fast clients, or slow ones: the probability depends on the square root of the time that a client takes.

    FederatedScope does the same, but can only prefer slow clients (Y. Xie et al., VLDB 2023,
    https://arxiv.org/abs/2204.05011). Deviation: the times are measured. Clients without a measurement are as likely as
    the most likely ones.
    """

    def __init__(self, *, slow: bool = False) -> None:
        super().__init__()
        self._power = 0.5 if slow else -0.5

    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        times = self._times()
        weights = {seat: _positive(times[seat]) ** self._power for seat in there if seat in times}
        most = max(weights.values(), default=1.0)
        return _weighted(there, [weights.get(seat, most) for seat in there], many, rng)


class Grouped(_Learning):
    """Asks clients of similar speed together, group after group. Each client is asked once before any is asked again.

    The groups are the tiers of Z. Chai et al.: "TiFL: A Tier-based Federated Learning System", HPDC 2020,
    https://arxiv.org/abs/2001.09249. Their order is random, as in FederatedScope. Clients without a measurement count
    as slow. A client that is not linked when its turn comes waits for the next pass.
    """

    def __init__(self, groups: int = 10) -> None:
        super().__init__()
        self._groups = groups
        self._turns: list[int] = []  # the seats still to be asked in this pass, the next one last

    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        left, drawn = set(there), dict[int, None]()
        while len(drawn) < min(many, len(there)):
            if not self._turns:
                self._turns = self._walk(there, rng)
            seat = self._turns.pop()
            if seat in left:
                drawn[seat] = None
        return list(drawn)

    def _walk(self, there: list[int], rng: Random) -> list[int]:
        times = self._times()
        by_speed = sorted(rng.sample(there, len(there)), key=lambda seat: times.get(seat, math.inf))
        size = math.ceil(len(there) / self._groups)
        groups = [by_speed[start : start + size] for start in range(0, len(there), size)]
        rng.shuffle(groups)
        return [seat for group in groups for seat in rng.sample(group, len(group))]

    def state(self) -> RoleState:
        return {**super().state(), "turns": msgspec.json.encode(self._turns).decode()}

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self._turns = msgspec.json.decode(str(state["turns"]), type=list[int])


class PowerOfChoice(_Learning):
    """Draws some candidates by their numbers of examples, and takes those with the highest loss.

    Y. J. Cho, J. Wang, G. Joshi: "Towards Understanding Biased Client Selection in Federated Learning", AISTATS 2022,
    https://arxiv.org/abs/2010.01243, in the form rpow-d: the loss is that of the last training. Clients that have never
    been asked come first. Their number of examples is assumed to be the average of the others,
    unless `course.ask` has told it.

    In the paper, all updates of a round have the same weight. If they are weighted by their numbers of examples
    instead, all candidates are equally likely, so that the number of examples does not count twice.
    """

    def __init__(self, candidates: float = 2.0, *, by_size: bool = True) -> None:
        """`candidates`: the number of candidates, as a multiple of the cohort; `by_size`: see SamplerSpec."""
        super().__init__()
        self._candidates = candidates
        self._by_size = by_size

    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        sizes = _or_mean(self._examples(), there) if self._by_size else [1.0] * len(there)
        candidates = _weighted(there, sizes, math.ceil(self._candidates * many), rng)
        return sorted(candidates, key=self._loss, reverse=True)[:many]

    def _loss(self, seat: int) -> float:
        seen = self.seen.get(seat)
        return math.inf if seen is None or seen.loss is None else seen.loss


class Oort(_Learning):
    """Prefers clients with a high loss that are fast enough, and tries some that have never been asked.

    F. Lai, X. Zhu, H. V. Madhyastha, M. Chowdhury: "Oort: Efficient Federated Learning via Guided Participant
    Selection", OSDI 2021, https://arxiv.org/abs/2010.06081, algorithm 1 with its constants. Deviations: the statistical
    utility is the number of examples times the mean loss, because clients do not report the root of the mean square. It
    is measured in units of its 95th percentile. A client is fast enough if it is within a percentile of the measured
    times, as in the authors' code. Clients that have never been asked are drawn at random or, with `course.ask`,
    by their examples per second of a round.
    """

    _CLIP = 0.95  # higher utilities are cut to this quantile
    _CUTOFF = 0.95  # clients whose utility reaches this share of the last place in the cohort may be drawn
    _PENALTY = 2.0  # exponent of the penalty for slow clients
    _LEAST_EXPLORED, _DECAY = 0.2, 0.98
    _WINDOW = 20  # the pace is reviewed after so many draws
    _STEP = 0.05  # added to the percentile when the utility drawn at this pace falls
    _remembered = ("_explore", "_draws", "_quantile", "_gain", "_gain_before")

    def __init__(self) -> None:
        super().__init__()
        self._explore = 0.9
        self._draws = 0
        self._quantile = 0.3
        self._gain, self._gain_before = 0.0, 0.0  # the utility drawn in this window and in the last one

    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        self._draws += 1
        known = [seat for seat in there if seat in self.seen]
        fresh = [seat for seat in there if seat not in self.seen]
        wanted = sum(rng.random() < self._explore for _ in range(many))
        explored = min(len(fresh), max(wanted, many - len(known)))
        self._explore = max(self._LEAST_EXPLORED, self._explore * self._DECAY)
        utility = self._utilities(known)
        drawn = self._exploit(utility, min(len(known), many - explored), rng)
        self._pace(drawn)
        return [*drawn, *self._newcomers(fresh, explored, rng)]

    def _newcomers(self, fresh: list[int], many: int, rng: Random) -> list[int]:
        if not self.told:
            return rng.sample(fresh, many)
        sizes, times = _or_mean(self._examples(), fresh), _or_mean(self._times(), fresh)
        return _weighted(fresh, [size / _positive(time) for size, time in zip(sizes, times, strict=True)], many, rng)

    def _exploit(self, utility: dict[int, float], many: int, rng: Random) -> list[int]:
        if not many:
            return []
        ranked = sorted(utility, key=lambda seat: (-utility[seat], seat))
        least = self._CUTOFF * utility[ranked[many - 1]]
        pool = [seat for seat in ranked if utility[seat] >= least]
        return _weighted(pool, [utility[seat] for seat in pool], many, rng)

    def _utilities(self, seats: list[int]) -> dict[int, float]:
        if not seats:
            return {}
        learned = {seat: self._learned(seat) for seat in seats}
        most = _positive(_quantile(learned.values(), self._CLIP))
        fast = _positive(_quantile((seen.seconds for seen in self.seen.values()), self._quantile))
        now = max(seen.round for seen in self.seen.values()) + 1
        found = {}
        for seat in seats:
            seen = self.seen[seat]
            waited = math.sqrt(0.1 * math.log(now) / (seen.round + 1))
            found[seat] = min(1.0, learned[seat] / most) + waited
            if seen.seconds > fast:
                found[seat] *= (fast / seen.seconds) ** self._PENALTY
        return found

    def _learned(self, seat: int) -> float:
        """The statistical utility of a client."""
        seen = self.seen[seat]
        return seen.num_examples * max(0.0, seen.loss or 0.0)

    def _pace(self, drawn: list[int]) -> None:
        """Allow slower clients once the fast ones have less utility than before."""
        self._gain += sum(map(self._learned, drawn))
        if self._draws % self._WINDOW == 0:
            if self._gain < self._gain_before:
                self._quantile = min(1.0, self._quantile + self._STEP)
            self._gain, self._gain_before = 0.0, self._gain


class Own(_Learning):
    """Lets a function of the user choose, which `course.sampler` names by import path.

    It returns a list of seats, and gets those of these arguments that it has parameters for:

    - `seats`: the clients that are available, in ascending order.
    - `many`: how many to choose. There may be fewer of them.
    - `rng`: a `random.Random`, whose seed depends on that of the course and on the round.
    - `records`: for each seat that has been asked before, its last ClientRecord.
    - `told`: for each seat, a ClientRecord with its answers to `course.ask`; 0 for what it has not told.
    """

    def __init__(self, path: str) -> None:
        super().__init__()
        self._path = path
        self._function = load_callable("course.sampler", path)
        self._names = taken(f"course.sampler {path!r}", self._function, ("seats", "many", "rng", "records", "told"))

    def choose(self, there: list[int], many: int, rng: Random) -> list[int]:
        if not there:
            return []
        offered = {"seats": sorted(there), "many": many, "rng": rng, "records": dict(self.seen)}
        offered["told"] = dict(self.told)
        try:
            drawn = list(self._function(**{name: offered[name] for name in self._names}))
        except Exception as error:
            raise ConfigError(f"course.sampler {self._path!r} failed: {failure_of(error)}") from error
        known = set(there)
        wrong = [seat for seat in drawn if seat not in known] or [seat for seat in drawn if drawn.count(seat) > 1]
        it = f"course.sampler {self._path!r} chose"
        require(not wrong, f"{it} {wrong[:1]}; each seat must be one of `seats`, and must be chosen once")
        require(bool(drawn), f"{it} nobody; it must return at least one of `seats`")
        return drawn


def _shuffled(seats: Sequence[int], rng: Random) -> Iterator[int]:
    """Yield all seats in random order. The cost depends only on how many are taken."""
    moved: dict[int, int] = {}  # places that now hold another seat
    for left in range(len(seats), 0, -1):
        place = rng.randrange(left)
        yield seats[moved.get(place, place)]
        moved[place] = moved.pop(left - 1, left - 1)


def _weighted(seats: Sequence[int], weights: Sequence[float], many: int, rng: Random) -> list[int]:
    """Draw `many` seats one after the other, weighted, without replacement: P. S. Efraimidis and P. G. Spirakis, 2006.

    Each seat gets an exponentially distributed time with its weight as the rate; the smallest times win. Seats with
    weight 0 come last.
    """
    times = {
        seat: rng.expovariate(1.0) / weight if weight > 0 else math.inf
        for seat, weight in zip(seats, weights, strict=True)
    }
    return sorted(seats, key=times.__getitem__)[:many]


def _or_mean(known: Mapping[int, float], seats: Sequence[int]) -> list[float]:
    """The value of each seat, or else the mean of the known ones."""
    usual = sum(known.values()) / len(known) if known else 1.0
    return [known.get(seat, usual) for seat in seats]


def _quantile(values: Iterable[float], share: float) -> float:
    ranked = sorted(values)
    return ranked[min(len(ranked) - 1, int(share * len(ranked)))]


def _positive(value: float) -> float:
    return max(value, 1e-9)
