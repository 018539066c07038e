"""Privacy budgets of a course: the plan of each seat, its ledger, and warnings about noise that will not work."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from typing import TYPE_CHECKING, Any

from p2pfl.data.site_table import SiteTable
from p2pfl.data.specs import BUILT_IN_DATA
from p2pfl.errors import require
from p2pfl.learn.specs import TrainSpec
from p2pfl.privacy.account import Account
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.privacy.noisy_sums import SumNoise
from p2pfl.privacy.plan import Plan, Sampling, example_plan, plan_of, shared_plan
from p2pfl.privacy.report import PrivacyReport, report_of
from p2pfl.privacy.views import worst_mu
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from p2pfl.course.config import Config
    from p2pfl.data.dataset import Dataset, Shard
    from p2pfl.learn.noise.distributed import Distributed

__all__ = ["Budgets", "budgets_of", "minority_of", "noise_to_signal", "sampling_of"]

_DROWNS = 1.0  # of `noise_to_signal`; at 0.8, courses on digits still reach an accuracy of 0.6


@dataclass(frozen=True, slots=True, eq=False)
class Budgets:
    """The privacy accounts of all seats. Each is opened at its first use, and stays open until the process ends.

    `ledgers`: the ledgers on this host's disk. None: each account has one in memory, as in a simulation.
    """

    plans: dict[int, Plan]
    ledgers: HostLedgers | None = None
    accounts: dict[int, Account] = field(default_factory=dict)
    person: str = ""
    """The column of data.person."""
    warnings: tuple[str, ...] = ()
    """Sentences for the user before the run starts."""
    public: tuple[str, ...] = ()
    """The settings that describe the data to all sites."""
    unsafe: str = ""
    """The reason why only a simulation may run the course; empty if hosts may."""
    in_sums: bool = False
    steered_by: str = ""
    """See PrivacyReport."""

    def kept(self, ledgers: HostLedgers) -> Budgets:
        """The same budgets with ledgers on disk. Raises ConfigError for noise that protects nobody."""
        require(
            not any(plan.spec.deterministic_noise for plan in self.plans.values()),
            "privacy.deterministic_noise is true, so anybody could subtract the noise; set it to false, or run the "
            "course with p2pfl simulate",
        )
        require(not self.unsafe, self.unsafe)
        return replace(self, ledgers=ledgers, accounts={})

    def plan(self, seat: int) -> Plan:
        """The plan of a seat. An open course has further seats than `plans`."""
        return self.plans[seat if seat in self.plans else max(self.plans)]

    def account(self, seat: int, shard: Shard | SiteTable | None, run: str) -> Account:
        """The account of a node with the examples `shard`, or of a server without examples. Raises JournalError."""
        if seat not in self.accounts:
            account = Account(PrivacyLedger(f"seat {seat}"), self.plan(seat), run, owner=shard is not None)
            account = replace(account, person=self.person if account.plan.spec.per_example else "")
            if self.ledgers is not None and account.releases:
                unit = account.plan.spec.unit
                ledger = self.ledgers.of_data(seat, unit=unit) if account.owner else self.ledgers.of_run(run)
                account = replace(account, ledger=ledger)
            self.accounts[seat] = account
        return self.accounts[seat]

    def begin_again(self) -> None:
        """Let the charges so far count as those of an earlier run, for another simulation of the same course."""
        for seat, account in self.accounts.items():
            if account.ledger.of(account.run):
                self.accounts[seat] = replace(account, run=f"after {len(account.ledger.charges)} charges")

    def close(self) -> None:
        """Close the ledgers."""
        for account in self.accounts.values():
            account.ledger.close()

    def report(self) -> PrivacyReport | None:
        """The largest privacy loss of any seat so far; None on the host of a server that has no data to protect."""
        spending = [account for account in self.accounts.values() if account.releases]
        report = report_of(spending, self.person, self.public, in_sums=self.in_sums) if spending else None
        return report and replace(report, steered_by=self.steered_by)


def sampling_of(shard: Shard, train: TrainSpec) -> Sampling:
    """The steps of DP-SGD in one round on these examples."""
    steps = train.steps or train.epochs * math.ceil(shard.stated / train.batch_size)
    return Sampling(shard.stated, train.batch_size, steps, shard.units / shard.stated)


def _unsafe_on_hosts(config: Config[Any], dataset: Dataset) -> str:
    """A sentence if a host would divide rows for DP-SGD after their content has chosen them; otherwise empty.

    The size of its part would then answer a question about the rows, and one row could move all others between parts.
    """
    data, spec = config.data, config.partition
    dealt = spec.scheme != "own"
    choosing = {
        "partition.scheme": spec.scheme not in ("own", "iid", "lognormal", "power"),
        "partition.consistent": spec.consistent and spec.holdout,
        "data.missing": data.missing != "refuse",
        "data.person": data.person,
        "data.timeline": data.timeline,
        "data.task": data.task == "language",
        "data.group": dealt and dataset.groups is not None,
        "data.min_group": data.min_group > 1,
        "data.train_per_class": data.train_per_class,
    }
    setting = next((name for name, chooses in choosing.items() if chooses), "")
    if not (setting and (dealt or spec.holdout)) or data.source in BUILT_IN_DATA:
        return ""
    mend = "set partition.scheme to 'own', with a file for each site" if dealt else "leave out partition.holdout"
    return f"privacy.unit is 'example', but with {setting}, the size of this host's part tells of its rows; {mend}"


def minority_of(dataset: Dataset) -> float:
    """The share of training examples outside the largest class; 1 without two classes.

    With clipped gradients, these examples can move a model only by this share of the way. Without them it only guesses.
    """
    if not dataset.row_classes or len(counts := Counter(dataset.train.labels.tolist())) < 2:
        return 1.0
    return 1 - max(counts.values()) / counts.total()


def budgets_of(
    config: Config[Any],
    topology: Schedule,
    holders: Collection[int],
    numel: int = 0,
    samplings: Mapping[int, Sampling] | None = None,
    dataset: Dataset | None = None,
) -> Budgets | None:
    """Plan the privacy budgets of a course; None if it adds no noise.

    `holders`: the seats that have data; `numel`: the number of the model's parameters; `samplings`: for DP-SGD, those
    of the seats whose examples are here; `dataset`: their data. Raises ConfigError if no amount of noise is
    enough, or if the budget is too small.
    """
    if config.privacy.plain:
        return None
    if config.privacy.mode in ("cdp", "ddp"):  # only the selected entries get noise
        numel = config.shape.compression.up.count(numel)
    plans = _plans(config, topology, holders, numel, samplings or {})
    public = tuple(f"data.{name}" for name in ("ranges", "categories", "labels") if getattr(config.data, name))
    unsafe, minority = "", 1.0
    if samplings and dataset is not None:
        unsafe, minority = _unsafe_on_hosts(config, dataset), minority_of(dataset)
    warnings = _drowning(config, plans.values(), len(holders), numel, minority)
    in_sums = config.shape.kind.answers_questions
    steered_by = config.shape.settings.steered_by * (config.partition.scheme == "own")
    return Budgets(
        plans, person=config.data.person, warnings=warnings, public=public, unsafe=unsafe, in_sums=in_sums,
        steered_by=steered_by,
    )  # fmt: skip


def _plans(
    config: Config[Any], topology: Schedule, holders: Collection[int], numel: int, samplings: Mapping[int, Sampling]
) -> dict[int, Plan]:
    spec, rounds = config.privacy, config.course.rounds
    if config.shape.kind.answers_questions:  # one charge pays for all sums
        sums, once = SumNoise.of(spec, len(holders)), replace(spec, participations=1)
        plan = Plan(once, sums.multiplier, spec.delta_of(sums.sites), (), 1, sums.cost)
        return dict.fromkeys(range(topology.n), plan)
    if spec.mode == "ddp":
        from p2pfl.rounds.secure.session import distributed  # noqa: PLC0415 - loads torch

        def noise(multiplier: float) -> Distributed:
            return distributed(config.course, spec, len(holders), numel, multiplier)

        plan = shared_plan(spec, len(holders), rounds, noise)
        whole = {seat: replace(each, batch=each.examples, steps=1) for seat, each in samplings.items()}
        return dict.fromkeys(range(topology.n), plan) | {seat: replace(plan, sampling=whole[seat]) for seat in whole}
    if spec.per_example:
        times = dict.fromkeys(range(topology.n), rounds)
        if isinstance(config.course, FedAvgSettings):
            times = {seat: config.course.client_rounds(topology.union, seat) for seat in times}
        return {seat: example_plan(spec, len(holders), times[seat], samplings.get(seat)) for seat in times}
    if spec.mode == "decor":
        graphs = [topology.at(round) for round in range(rounds)]
        needs = "privacy.mode is 'decor', which needs links in both directions"
        require(all(graph.is_symmetric for graph in graphs), f"{needs}; use 'ldp' or an undirected topology")
        worst = {graph: worst_mu(graph, 1.0, spec.correlated, spec.coalition) for graph in set(graphs)}
        units = [tuple((spec.sensitivity * worst[graph][seat]) ** 2 for graph in graphs) for seat in holders]
    else:
        units = [(spec.sensitivity**2,) * rounds] * len(holders)
    plans = dict(zip(holders, plan_of(spec, len(holders), units), strict=True))
    leading = {seat: next(iter(plans.values())) for seat in range(topology.n) if seat not in plans}
    return plans | leading


def noise_to_signal(plans: Sequence[Plan], numel: int, cohort: int, *, weighted: bool = False) -> float:
    """The length of all noise in the final model, divided by the farthest that clipped training can move the model.

    `plans`: those of the seats with examples on this host, which stand for the others; `cohort`: the nodes in a round;
    `weighted`: whether their updates count by their examples.
    """
    plan, spec = plans[0], plans[0].spec
    rounds = plan.participations
    if spec.per_example:
        sites = [
            (each.multiplier / each.sampling.present, each.sampling) for each in plans if each.sampling is not None
        ]
        usual = fmean(site.examples for _, site in sites)
        weighted = weighted or spec.mode == "ddp"
        variance = fmean(
            (multiplier / min(site.batch, site.examples) * (site.examples / usual if weighted else 1)) ** 2 / site.steps
            for multiplier, site in sites
        )
    else:
        variance = plan.multiplier**2 * (math.log2(2 * rounds) / rounds if spec.mechanism == "tree" else 1)
    averaged = cohort**2 if spec.mode in ("cdp", "ddp") else cohort  # one noise for the sum, or one from each node
    return math.sqrt(numel * variance / averaged / rounds)


def _drowning(config: Config[Any], every: Iterable[Plan], holders: int, numel: int, minority: float) -> tuple[str, ...]:
    """A sentence if the noise is likely to drown what training finds, with the changes that help."""
    spec, rules = config.privacy, config.course.rules if isinstance(config.course, FedAvgSettings) else None
    plans = [plan for plan in every if plan.sampling or not spec.per_example]
    cohort, weighted = (holders, False) if rules is None else (rules.expected(holders), rules.by_examples)
    if not plans or (ratio := noise_to_signal(plans, numel, cohort, weighted=weighted) / minority) < _DROWNS:
        return ()
    like = " like this one" if spec.per_example and len(plans) < holders else ""
    more = "raise privacy.epsilon" if spec.epsilon else "lower privacy.noise_multiplier"
    if spec.per_example:
        fixes = f"use a model with fewer weights or more examples, or {more}"
        fixes += "" if spec.epsilon or spec.mode == "ddp" else ", or raise train.batch_size"
    else:
        unit = "privacy.unit = 'example'" + ("" if spec.mode in ("ldp", "ddp") else " with privacy.mode = 'ldp'")
        fixes = f"protect single examples by {unit}, use a model with fewer weights or more nodes, or {more}"
    signal = "training" if minority == 1 else f"the {minority:.1%} of examples outside the largest class"
    return (
        f"the noise will probably drown the signal: with {numel:,} weights and {cohort} nodes{like} in a round, it "
        f"moves the model {ratio:,.1f} times as far as {signal} can at most; {fixes}",
    )
