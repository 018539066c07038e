"""Draws a history from a seed: the sites, their weights, how their loops end, and the faults."""

from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

ROUNDS = 3
LATENCY_SECONDS = 0.05
TRAINING_SECONDS = 0.5  # at most; short, so that most faults hit a protocol and not a training
IDLE_SECONDS = 130  # a group waits a minute for sites that have left, and two for its own leave
OUTAGE_SECONDS = (1, 3, 8, 20, 45, 45, IDLE_SECONDS + 30)  # around the grace periods of 5 and 30 seconds
FEWEST_MASKED = 3


class Column(NamedTuple):
    settings: dict
    sites: int
    """The fewest that can go on without one of them."""
    round_seconds: float
    """Roughly, without faults. It only spreads the faults over the run."""
    servers: tuple[str, ...] = ()
    has_fixed_size: bool = False

    @property
    def is_masked(self):
        return "unmasked" not in self.settings

    @property
    def is_gossip(self):
        return bool(self.settings) and not self.servers

    @property
    def samples(self):
        return "course.fraction" in self.settings


COLUMNS = {
    "peers": Column({}, 4, 2.4),
    "star": Column({"topology.family": "star"}, 4, 2.1, ("server",)),
    "hierarchy": Column({"topology.family": "hierarchy"}, 8, 2.4, ("server", "edge-1", "edge-2"), has_fixed_size=True),
    "ring": Column({"topology.family": "ring", "unmasked": True}, 4, 1.2),
    "torus": Column({"topology.family": "torus"}, 9, 2.4, has_fixed_size=True),
    "sampled": Column({"topology.family": "star", "unmasked": True, "course.fraction": 0.7}, 4, 1.3, ("server",)),
}


class Fault(NamedTuple):
    kind: str
    """`kill` or `late`: the node is down. `freeze`: its packets are held back. `split`: the nodes lose their links to
    all others. `cut`: one link of the node breaks."""
    nodes: tuple[int, ...]
    """The indexes of sites, or -1 - the seat of a server."""
    begin: float
    end: float


@dataclass
class Plan:
    topology: str
    seed: int
    weights: list[float]
    trainings: list[float]
    has_local: bool = False
    pools_before: bool = False
    pools_after: bool = False
    stop: str = ""
    """`break` or `finish`: what the `stoppers` do once the pooled number shows a model of `stop_after` rounds."""
    stop_after: int = ROUNDS
    stoppers: tuple[int, ...] = ()
    leaver: int | None = None
    is_interrupted: bool = False
    """Whether the leaver catches Ctrl-C in its second training. Otherwise it breaks after its first round."""
    faults: list[Fault] = field(default_factory=list)

    @property
    def column(self):
        return COLUMNS[self.topology]

    @property
    def sites(self):
        return range(len(self.weights))

    @property
    def nodes(self):
        return range(-len(self.column.servers), len(self.weights))

    @property
    def weighted(self):
        return {site for site in self.sites if self.weights[site]}

    @property
    def reopening(self):
        """The time at which an operator starts the server again, if a site has not ended. The run is long over then."""
        return max((fault.end for fault in self.faults), default=0) + 2 * IDLE_SECONDS

    @property
    def horizon(self):
        """The time after which a site counts as waiting for ever."""
        return self.reopening + IDLE_SECONDS

    def cluster_of(self, site):
        """The sites below the same server or edge server."""
        edges = max(1, len(self.column.servers) - 1)
        size = len(self.sites) // edges
        return {other for other in self.sites if other // size == site // size}


def draw_plan(topology, seed):
    rng = Random(f"{topology} {seed}")
    column = COLUMNS[topology]
    role = rng.choice(["", "", "watcher", "leaver"])
    count = column.sites
    if role and not column.has_fixed_size:
        count += 1
    unit = rng.choice([1, 1, 0.013, 10**9])
    weights = [unit * share for share in rng.sample(range(4, 16), count)]
    trainings = [round(TRAINING_SECONDS * rng.uniform(0.3, 1), 2) for _ in weights]
    plan = Plan(topology, seed, weights, trainings)
    plan.has_local = rng.random() < 0.5
    plan.pools_before = rng.random() < 0.3
    plan.pools_after = rng.random() < 0.4
    if role == "watcher":
        plan.weights[rng.choice(plan.sites)] = 0
    if role == "leaver":
        plan.leaver = rng.choice(plan.sites)
        plan.is_interrupted = rng.random() < 0.5
    elif rng.random() < 0.6:
        _draw_stop(plan, rng)
    for _ in range(rng.choices(range(4), [1, 6, 4, 3])[0]):
        fault = _draw_fault(plan, rng)
        if not any(_collide(fault, other) for other in plan.faults):
            plan.faults.append(fault)
    return plan


def _draw_stop(plan, rng):
    plan.stop = rng.choice(["break", "finish"])
    plan.stop_after = rng.randrange(1, ROUNDS)
    plan.stoppers = tuple(plan.sites)
    if plan.stop == "finish" and rng.random() < 0.5:
        plan.stoppers = (rng.choice(plan.sites),)


def _draw_fault(plan, rng):
    kind = rng.choice(["kill"] * 5 + ["late", "freeze", "freeze", "split", "cut", "cut"])
    nodes = (rng.choice(plan.sites),)
    if kind == "split":
        nodes = tuple(rng.sample(plan.nodes, len(plan.nodes) // 2))
    elif plan.column.servers and rng.random() < 0.4:
        nodes = (rng.randrange(plan.nodes.start, 0),)
    # The start and the end together take about as long as a round, and a call half as long.
    rounds = plan.stop_after + 1 + (plan.pools_before + plan.pools_after) / 2
    begin = rng.uniform(0.01, rounds * plan.column.round_seconds)
    if plan.faults and rng.random() < 0.4:  # hits the recovery from the fault before
        begin = plan.faults[-1].end + begin / 2
    if kind == "late":
        begin = 0
    seconds = 0 if kind == "cut" else rng.choice(OUTAGE_SECONDS)
    return Fault(kind, nodes, round(begin, 2), round(begin + seconds, 2))


def _collide(one, other):
    return one.nodes == other.nodes and one.begin <= other.end and other.begin <= one.end
