"""The privacy report of a run: epsilon and delta, with the unit, the observer and all else that they depend on."""

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pfl.privacy.account import Account
from p2pfl.privacy.spent import Spent

__all__ = ["PrivacyReport", "report_of"]

_VIEWS = {
    "cdp": "whoever receives the models, but not the server, which sees every update",
    "ldp": "everybody",
    "ddp": "the server and all others, unless more sites drop out or collude than course.secagg allows for",
    "decor": "nodes that see all messages and share their knowledge, at most {colluders} of them",
}
_OF_SUMS = "whoever adds the sums and all others, unless {coalition} or more sites work together"
_ROWS = "add or remove: its rows, or none"
_NODE = "a node with all its data"
_CHANGES = {"zero-out": "a node's updates, or zeros", "replace-one": "a node's updates, or any others"}


@dataclass(frozen=True, slots=True)
class PrivacyReport:
    """The report for the node that has spent the most."""

    mode: str
    unit: str
    adjacency: str
    delta: float
    sampling: str
    view: str
    """The observers against whom the guarantee holds."""
    accountant: str
    clip: float
    noise_multiplier: float
    rounds: int
    """Number of rounds charged, over all runs with the same data."""
    epsilon: float
    valid: bool
    """False if others could draw the noise again, or if values leave without it."""
    run_rounds: int
    """Number of rounds of this run that were charged."""
    run_epsilon: float
    """The epsilon of this run alone. `epsilon` is that of all runs with the same data and the same unit."""
    public: tuple[str, ...]
    """The settings of the course that describe the data, which epsilon does not cover."""
    other_units: dict[str, float] = field(default_factory=dict)
    """The epsilon of runs on the same data with other units, by their data.person, which is empty for single rows."""
    steered_by: str = ""
    """The setting by which the held-out rows of a leading site decide, without noise; empty if there is none."""
    voided_by: str = ""
    """The values that leave without noise, so that no epsilon holds; empty if there are none."""

    def __str__(self) -> str:
        if self.voided_by:
            return f"privacy {self.mode}: no epsilon holds, because {self.voided_by} get no noise."
        warning = "" if self.valid else "NOT VALID, the noise follows from the seed: "
        whole = self.unit == _NODE
        who = "each node with all its data" if whole else f"each {self.unit.partition(' ')[2]}"
        view = "everybody, including all other nodes" if self.mode == "ldp" else self.view
        number = ", or how many they are" * (self.adjacency != _ROWS)
        rest = "" if whole else f" It does not hide what a site's data have in common{number}."
        if self.public:
            rest += f" The values in {', '.join(self.public)} are public, and not covered."
        if self.steered_by:
            rest += f" It does not cover the held-out rows of a site that leads, which {self.steered_by} uses."
        total, own = f"{self.epsilon:.3g}", f"{self.run_epsilon:.3g}"
        every = "all runs with this unit" if self.other_units else "all runs"
        runs = "" if own == total else f" That is the total of {every} on these data; this run alone has {own}."
        for person, epsilon in self.other_units.items():
            unit = f"the persons of column {person!r}" if person else "single rows"
            runs += f" It does not cover the runs that protected {unit}, with epsilon {epsilon:.3g}."
        return (
            f"privacy {self.mode}: {warning}epsilon {total} protects {who} from {view}.{runs}{rest} "
            f"Delta is {self.delta:.3g}; the run's report has the details."
        )


def report_of(
    accounts: Collection[Account], person: str = "", public: tuple[str, ...] = (), *, in_sums: bool = False
) -> PrivacyReport:
    """The report for these accounts, at least one, all of one course.

    `person`: the column of data.person; `in_sums`: whether the noise is in the sums of a method on tables.
    """
    parts = [each.ledger.by_unit(each.run) for each in accounts]
    totals = [found.pop(each.person, Spent()) for each, found in zip(accounts, parts, strict=True)]
    epsilons = {index: totals[index].epsilon(each.plan.delta) for index, each in enumerate(accounts)}
    worst = max(epsilons, key=lambda index: epsilons[index])
    account = list(accounts)[worst]
    spec, plan = account.plan.spec, account.plan
    unit, adjacency, sampling = _NODE, f"{spec.adjacency}: {_CHANGES[spec.adjacency]}", "no amplification by sampling"
    if spec.per_example:
        unit = "a person with all their rows" if person else "an example"
        adjacency = _ROWS if in_sums else "zero-out: its gradients, or zeros; the number of examples counts as public"
        if plan.sampling is not None and plan.sampling.rate < 1:
            sampling = f"{plan.sampling.steps} steps in a round, on Poisson samples at rate {plan.sampling.rate:.4g}"
    charges = [each for each in account.ledger.of(account.run) if each.person == account.person]
    return PrivacyReport(
        mode=spec.mode,
        unit=unit,
        adjacency=adjacency,
        delta=plan.delta,
        sampling=sampling,
        view=(_OF_SUMS if in_sums and spec.mode == "ddp" else _VIEWS[spec.mode]).format(
            colluders=spec.coalition, coalition=spec.coalition + 1
        ),
        accountant=totals[worst].accountant,
        clip=spec.clip,
        noise_multiplier=plan.multiplier,
        rounds=account.ledger.counted(account.run),
        epsilon=epsilons[worst],
        valid=not spec.deterministic_noise and math.isfinite(epsilons[worst]),
        run_rounds=len({charge.round for charge in charges}),
        run_epsilon=sum((charge.spent for charge in charges), Spent()).epsilon(plan.delta),
        public=public,
        other_units={other: spent.epsilon(plan.delta) for other, spent in parts[worst].items()},
    )
