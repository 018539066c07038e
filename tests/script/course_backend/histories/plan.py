"""Draws a history from a seed: the sites, their weights, how their loops end, their runs, and the faults."""

import math
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

ROUNDS = 3
LATENCY_SECONDS = 0.05
TRAINING_SECONDS = 0.5  # at most; short, so that most faults hit a protocol and not a training
IDLE_SECONDS = 130  # a group waits a minute for sites that have left, and two for its own leave
OUTAGE_SECONDS = (1, 3, 8, 20, 45, 45, IDLE_SECONDS + 30)  # around the grace periods of 5 and 30 seconds
FEWEST_MASKED = 3
DIAL_SECONDS = 35  # the longest pause between two dials, and a handshake
_HANG_SECONDS = 280  # below a late site's usual time limits, so that only the operators can end the wait
_SLOW_PACE = 30  # so many times longer trainings let a site return and catch up within a few rounds
_SAVING_SECONDS = (0, 0, 0.5, 3, 8, 45)  # around the grace periods too
_LOADING_SECONDS = (0, 0, 0.5, 3, 20)  # below the 30 seconds for which a new run among peers waits for a host


class Column(NamedTuple):
    settings: dict
    sites: int
    """The fewest that can go on without one of them."""
    round_seconds: float
    """Roughly, without faults. It only spreads the faults over the run."""
    servers: tuple[str, ...] = ()
    has_fixed_size: bool = False
    runs: tuple[int, ...] = ()
    """The numbers of runs to draw from. With any, the column has all that `_draw_series` adds, and the real server."""
    mixes_consent: bool = False
    restores: bool = False
    """Whether the server restores a backup, in place of the faults of `_draw_series`."""
    has_hang: bool = False

    @property
    def is_masked(self):
        return "unmasked" not in self.settings

    @property
    def is_gossip(self):
        return bool(self.settings) and not self.servers

    @property
    def optimizer(self):
        """The name of an algorithm whose server has a state; else empty."""
        return self.settings.get("course.name", "")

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
    "mixed": Column({"topology.family": "star"}, 4, 2.1, ("server",), mixes_consent=True),
}
COLUMNS |= {f"{name}-runs": column._replace(runs=(2, 2, 3)) for name, column in COLUMNS.items()}
COLUMNS |= {
    name: COLUMNS["star"]._replace(settings={"topology.family": "star", "course.name": name}, runs=(1, 1, 2))
    for name in ("fedavgm", "fedopt")
}
COLUMNS |= {f"{name}-restored": COLUMNS[name]._replace(runs=(1,), restores=True) for name in ("star", "fedavgm")}

COLUMNS |= {
    f"{name}-hangs": COLUMNS[name]._replace(has_hang=True) for name in ("peers", "star", "hierarchy", "ring", "torus")
}


class Fault(NamedTuple):
    kind: str
    """`kill` or `late`: the node is down. `freeze`: its packets are held back. `split`: the nodes lose their links to
    all others. `cut`: one link of the node breaks. `disk`: the node can write no new file. `stop` is never drawn:
    the node has stopped with an error, and an operator has not started it again yet."""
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
    runs: int = 1
    savings: dict[int, float] = field(default_factory=dict)
    """By site: the seconds that it works before it leaves a `Group`."""
    loadings: dict[int, float] = field(default_factory=dict)
    """By site: the seconds that it works between two runs."""
    patience: float = 0
    min_clients: int = 0
    withholding: frozenset[int] = frozenset()
    """The sites that do not consent to being left out."""
    newcomer: int | None = None
    """A site that starts after the run has begun without it."""
    backup_round: int | None = None
    """The server's folder is copied when a site begins this round, and put back during the first of the `faults`."""
    victim: int | None = None
    """A site that dies just before it would help to unmask the first mean, and is away for `victim_seconds`."""
    victim_seconds: float = 0

    @property
    def consenting(self):
        return set(self.sites) - self.withholding

    @property
    def hang(self):
        """The fault in which a linked site's script stands still, from its next loading or training on; or None."""
        return next((fault for fault in self.faults if fault.kind == "hang"), None)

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
    def does_server_stay(self):
        return bool(self.column.servers) and self.runs > 1

    @property
    def own_seconds(self):
        """The most that a site works in one run outside of its loop."""
        return max(self.savings.values(), default=0) + max(self.loadings.values(), default=0)

    @property
    def reopening(self):
        """When an operator starts the server or one script again, if a site has not ended. All runs are long over."""
        return max((fault.end for fault in self.faults), default=0) + 2 * IDLE_SECONDS * self.runs

    @property
    def horizon(self):
        """The time after which a site counts as waiting for ever."""
        return self.reopening + IDLE_SECONDS * self.runs

    def cluster_of(self, site):
        """The sites below the same server or edge server."""
        edges = max(1, len(self.column.servers) - 1)
        size = len(self.sites) // edges
        return {other for other in self.sites if other // size == site // size}


def draw_plan(topology, seed):
    rng = Random(f"{topology} {seed}")
    column = COLUMNS[topology]
    # Without the consent of all, a site that leaves for good may rightly end the run.
    role = rng.choice(["", "", "watcher", "newcomer" if column.mixes_consent else "leaver"])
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
    if column.mixes_consent:
        _draw_consent(plan, rng, has_newcomer=role == "newcomer")
    if column.restores:
        _draw_restore(plan, rng)
        fault_count = rng.choices(range(2), [3, 1])[0]
    elif column.runs:
        _draw_series(plan, rng)
        fault_count = rng.choices(range(3), [3, 3, 1])[0]  # beside the one that a series mostly has
    elif column.has_hang:
        _draw_hang(plan, rng)
        fault_count = rng.randrange(2)
    else:
        fault_count = rng.choices(range(4), [1, 6, 4, 3])[0]
    for _ in range(fault_count):
        _add(plan, _draw_fault(plan, rng))
    return plan


def _draw_consent(plan, rng, *, has_newcomer):
    """A site with the weight 0 always consents, since its script would fail otherwise."""
    share = rng.choice([1, 1, 0.7, 0.5, 0.3])
    plan.withholding = frozenset(site for site in sorted(plan.weighted) if rng.random() < share)
    if has_newcomer:
        plan.newcomer = rng.choice(plan.sites)
        plan.min_clients = len(plan.sites) - 1
        plan.trainings = [round(_SLOW_PACE * seconds, 2) for seconds in plan.trainings]
        _add(plan, Fault("late", (plan.newcomer,), 0, rng.uniform(8, 30)))


def _draw_hang(plan, rng):
    """One site hangs until long after the others, who leave it out, should have ended."""
    site = rng.choice(sorted(plan.weighted - {plan.leaver}))
    begin = rng.choice([0, _draw_time(plan, rng) / 2, _draw_time(plan, rng) / 2])
    _add(plan, Fault("hang", (site,), begin, begin + _HANG_SECONDS))
    can_withhold = plan.column.is_masked and not plan.column.has_fixed_size
    if can_withhold and rng.random() < 0.6:
        plan.withholding = frozenset({site})


def _draw_series(plan, rng):
    """Adds runs, the sites' work around them, patience, and one of the faults that only such columns have."""
    plan.runs = rng.choice(plan.column.runs)
    if rng.random() < 0.3 and plan.newcomer is None:
        plan.trainings = [round(_SLOW_PACE * seconds, 2) for seconds in plan.trainings]
    if rng.random() < 0.7:
        plan.savings = {site: rng.choice(_SAVING_SECONDS) for site in rng.sample(plan.sites, 2)}
        plan.loadings = {site: rng.choice(_LOADING_SECONDS) for site in rng.sample(plan.sites, 2)}
    draw = rng.choice([None, _draw_missed_end, _draw_missed_end, _draw_restart, _draw_restart, _draw_full_disk])
    if plan.leaver is None and rng.random() < (0.7 if draw is _draw_restart else 0.15):  # all would wait for a leaver
        plan.patience = rng.choice([3600, math.inf])
    if draw is not None:
        draw(plan, rng)
    if plan.column.optimizer and rng.random() < 0.5:  # only after a first step has the server a state to lose
        begin = _draw_time(plan, rng, earliest=0.3)
        _add(plan, Fault("kill", (-1,), begin, begin + rng.choice(OUTAGE_SECONDS)))


def _draw_restore(plan, rng):
    """In half of the histories, a site also dies within the first mean, which is then mostly lost."""
    plan.backup_round = rng.choice([0, 0, 1])
    begin = _draw_time(plan, rng, earliest=0.5)
    if rng.random() < 0.5:
        plan.victim = rng.choice(sorted(plan.weighted))
        plan.victim_seconds = rng.choice(OUTAGE_SECONDS[:4])
        begin += plan.victim_seconds + plan.column.round_seconds  # the lost round is made again
    _add(plan, Fault("kill", (-1,), begin, begin + rng.choice(OUTAGE_SECONDS)))


def kill_victim(plan, time):
    _add(plan, Fault("kill", (plan.victim,), time, time + plan.victim_seconds))


def _draw_missed_end(plan, rng):
    """A site is away from late in a run. The longest outage also spans the next run, if that begins without it."""
    begin = _draw_time(plan, rng, earliest=0.5)
    seconds = rng.choice(OUTAGE_SECONDS[-4:])
    _add(plan, Fault(rng.choice(["kill", "kill", "freeze"]), (rng.choice(plan.sites),), begin, begin + seconds))
    if plan.column.servers == ("server",) and not plan.patience and rng.random() < 0.6:  # gossip has no such setting
        plan.min_clients = FEWEST_MASKED


def _draw_restart(plan, rng):
    """All sites are killed at once, and return one by one."""
    begin = _draw_time(plan, rng)
    seconds = rng.choice(OUTAGE_SECONDS)
    for site in plan.sites:
        _add(plan, Fault("kill", (site,), begin, begin + seconds * rng.uniform(0.5, 1)))


def _draw_full_disk(plan, rng):
    node = rng.choice(plan.sites)
    if plan.column.servers and rng.random() < 0.7:
        node = rng.randrange(plan.nodes.start, 0)
    begin = _draw_time(plan, rng)
    _add(plan, Fault("disk", (node,), begin, begin + rng.choice(OUTAGE_SECONDS)))


def _draw_time(plan, rng, earliest=0.0):
    """A moment at which some run is in progress, if no fault has delayed it. `earliest`: a share of that run."""
    # The start and the end together take about as long as a round, and a call half as long.
    rounds = plan.stop_after + 1 + (plan.pools_before + plan.pools_after) / 2
    slowness = max(0, max(plan.trainings) - TRAINING_SECONDS)
    seconds = rounds * plan.column.round_seconds + plan.stop_after * slowness
    earlier_runs = rng.randrange(plan.runs) if plan.column.runs else 0
    return earlier_runs * (seconds + plan.own_seconds) + rng.uniform(max(0.01, earliest * seconds), seconds)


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
    begin = _draw_time(plan, rng)
    if plan.faults and rng.random() < 0.4:  # hits the recovery from the fault before
        begin = plan.faults[-1].end + begin / 2
    if kind == "late":
        begin = 0
    seconds = 0 if kind == "cut" else rng.choice(OUTAGE_SECONDS)
    return Fault(kind, nodes, begin, begin + seconds)


def _add(plan, fault):
    fault = fault._replace(begin=round(fault.begin, 2), end=round(fault.end, 2))
    if not any(_collide(fault, other) for other in plan.faults):
        plan.faults.append(fault)


def _collide(one, other):
    if one.nodes != other.nodes:
        return False
    if {one.kind, other.kind} == {"disk", "kill"} and one.nodes[0] < 0:
        return True  # a server warns that it would forget the rounds that it could not save, and then repeats them
    return one.begin <= other.end and other.begin <= one.end
