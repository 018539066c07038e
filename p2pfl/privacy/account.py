"""The privacy budget of one node in one run: each round is charged to the ledger of its data, or rejected."""

import math
from dataclasses import dataclass

from p2pfl.errors import PrivacySpent
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.privacy.plan import Plan
from p2pfl.privacy.pld import Steps
from p2pfl.privacy.spent import Spent

__all__ = ["Account", "PlanUsed"]

_ROUNDING = 1 - 1e-9


class PlanUsed(PrivacySpent):
    """The node has spent all that the course has planned for it in this run."""


@dataclass(frozen=True, slots=True)
class Account:
    """Charges the rounds of one node. `run` is the same at all nodes of a run. The ledger has the host's own limit.

    A server releases models that clients have contributed to. It has `owner` false, and continues after clients have
    reached their limit of participations. Apart from that, no run costs a node more than `plan.total`.
    """

    ledger: PrivacyLedger
    plan: Plan
    run: str = ""
    owner: bool = True
    person: str = ""
    """The column of data.person, if the noise protects persons. Each charge records it."""

    @property
    def releases(self) -> bool:
        """Whether this node is ever charged: always for a client; for a server, only if it adds the noise itself."""
        return self.owner or self.plan.spec.mode == "cdp"

    @property
    def spent(self) -> Spent:
        """The privacy that this node has spent over all runs, whatever their units. Limits apply to it."""
        return self.ledger.spent_in(self.run)

    def charge(self, round: int) -> None:
        """Charge a round (from 0) before its noise is drawn. After PrivacySpent or JournalError, release nothing."""
        self._charge(round, None)

    def charge_steps(self, round: int, rate: float, steps: int) -> float:
        """Charge the steps of DP-SGD that a training is about to take, like `charge`. Returns their noise multiplier.

        `rate`: the probability that a step draws an example. Neither may exceed the plan, whose epsilon the site has
        agreed to.
        """
        planned, multiplier = self.plan.sampling, self.plan.multiplier
        assert planned is not None, "only a node with examples takes steps"
        if steps > planned.steps or rate * _ROUNDING > planned.rate:
            raise PrivacySpent(
                f"round {round + 1} would take {steps} steps at a sampling rate of {rate:.4g}, but the noise is "
                f"planned for {planned.steps} at {planned.rate:.4g}; keep [train] and the data as they began"
            )
        self._charge(round, Spent(steps=(Steps(rate, multiplier, steps),)))
        return multiplier

    def _charge(self, round: int, cost: Spent | None) -> None:
        plan, paid = self.plan, self.ledger.of(self.run)
        before, tree = len(paid), plan.spec.mechanism == "tree"
        limited = plan.spec.participations > 0 or tree
        if self.owner and limited and before >= plan.participations:
            raise PrivacySpent(
                f"this node has taken part in {before} rounds, and privacy.participations allows {plan.participations}"
            )
        if tree and math.fsum(charge.mu_squared for charge in paid) < plan.total.mu_squared * _ROUNDING:
            before = 0  # an earlier run with this name paid for less noise; others may have chosen the name
        cost = cost or plan.cost(round, before)
        if not tree and (self.owner or not limited):
            self._require_planned(round, cost)
        self.ledger.charge(self.run, round, cost, plan.spec.epsilon_max, plan.delta, self.person)

    def _require_planned(self, round: int, cost: Spent) -> None:
        """Keep the course's epsilon. The ledger decides, since restarts and repeated rounds add charges to a run."""
        total, delta = self.plan.total, self.plan.delta
        after = self.ledger.spent_on(self.run) + cost
        if not after.is_within(total, delta):
            raise PlanUsed(
                f"the privacy budget is spent: round {round + 1} would make epsilon {after.epsilon(delta):.4g} in "
                f"this run, and the course has planned {total.epsilon(delta):.4g}; every training counts, also one "
                "that a restart or a repeated round has made useless"
            )
