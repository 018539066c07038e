"""The privacy budget of a node for its status: what is spent, and for how many rounds the rest is enough."""

import math
from bisect import bisect_left
from typing import TYPE_CHECKING

from p2pfl.course.status.facts import CourseFacts
from p2pfl.errors import PolicyError
from p2pfl.host.monitoring.answers import NO_NOISE
from p2pfl.host.monitoring.status import BudgetStatus, PrivacyAnswer
from p2pfl.host.monitoring.words import counted
from p2pfl.privacy.spent import Spent

if TYPE_CHECKING:
    from p2pfl.privacy.account import Account
    from p2pfl.privacy.plan import Plan

__all__ = ["budget_answer", "budget_status", "budget_warning", "refuse_spent", "spent_epsilon"]

_MAX_STEPS = 60
_ROUNDING = 1 + 1e-9


def spent_epsilon(account: Account | None) -> float | None:
    """The epsilon in this node's ledger; None if it has none."""
    if account is None or not account.releases:
        return None
    spent, _, delta = _limits(account)[0]
    return spent.epsilon(delta)


def budget_status(account: Account, round: int, rounds: int) -> BudgetStatus | None:
    """The budget in this round (from 1). A server without a ledger gives the most that the run has cost a client.

    None if that depends on the clients' numbers of examples.
    """
    plan, limits = account.plan, _limits(account)
    if plan.each == Spent():
        return None
    spent, limit, delta = limits[0]
    rounds = max(rounds, plan.participations)  # a client below an edge has more rounds than the course
    if account.releases:
        charges = account.ledger.of(account.run)
        paid, round = len(charges), max(round - 1, charges[-1].round + 1 if charges else 0)
    else:
        paid = min(round, plan.participations)
        spent, limits = _cost(plan, 0, paid), []
    earlier = sum((charge.spent for charge in account.ledger.charges if charge.run != account.run), Spent())
    ahead = max(0, min(rounds - round, plan.participations - paid) if plan.spec.participations else rounds - round)

    def exceeds(more: int) -> bool:
        cost = _cost(plan, paid, paid + more)
        return any(most and (now + cost).epsilon(its) > most * _ROUNDING for now, most, its in limits)

    def after(count: int) -> float:
        return (earlier + _cost(plan, 0, count) if count < paid else spent + _cost(plan, paid, count)).epsilon(delta)

    left, total = bisect_left(range(1, ahead + 1), True, key=exceeds), paid + ahead
    return BudgetStatus(
        spent=spent.epsilon(delta),
        limit=limit or None,
        earlier=earlier.epsilon(delta),
        round=round,
        steps=[after(count) for count in range(total, 0, -math.ceil(total / _MAX_STEPS) or -1)][::-1],
        rounds_left=left if left < ahead else None,
    )


def budget_warning(account: Account, rounds: int) -> str:
    """A sentence if this node's budget ends before a run that it has not begun yet; otherwise empty."""
    if not account.owner or account.ledger.of(account.run):
        return ""
    rounds = max(rounds, account.plan.participations)
    budget = budget_status(account, 1, rounds)
    if budget is None or budget.rounds_left is None:
        return ""
    option = "--example-epsilon-max" if account.plan.spec.per_example else "--epsilon-max"
    return (
        f"this site's data have spent an epsilon of {budget.spent:.2f}, and this run would raise it to "
        f"{budget.steps[-1]:.2f}, but the limit is {budget.limit:g}, so this site stops after {budget.rounds_left} of "
        f"{rounds} rounds; ask the hub for a smaller privacy.epsilon, or raise {option}"
    )


def refuse_spent(account: Account, rounds: int) -> None:
    """Raise PolicyError if this node's budget is not enough for any round of a run that it has not begun yet."""
    budget = budget_status(account, 1, rounds) if account.owner and not account.ledger.of(account.run) else None
    if budget is None or budget.rounds_left != 0:
        return
    rule = "example_epsilon_max" if account.plan.spec.per_example else "epsilon_max"
    own = account.ledger.limit is not None and account.ledger.limit.epsilon == budget.limit
    limit = f"--{rule.replace('_', '-')}" if own else "privacy.epsilon_max"
    raise PolicyError(
        f"this site's data have spent an epsilon of {budget.spent:.2f}, and {limit} is {budget.limit:g}, which leaves "
        f"none of the {rounds} rounds, so this site does not take part; use a course with more noise, or raise {limit}",
        (rule,),
    )


def budget_answer(facts: CourseFacts, budget: BudgetStatus | None) -> PrivacyAnswer:
    """The budget in words."""
    account = facts.account
    if facts.view == "none":
        return PrivacyAnswer()
    if account is None or budget is None:
        if epsilon := facts.shape.settings.label_epsilon:
            return PrivacyAnswer(f"{epsilon:g} for each label", "Columns get no noise. Earlier runs are not counted.")
        plain = facts.shape.noise_mode == "plain"
        return NO_NOISE if plain else PrivacyAnswer(detail="Other nodes add the noise.")
    if facts.voided_by:
        return PrivacyAnswer("No guarantee", f"No epsilon holds, because {facts.voided_by} get no noise.")
    if account.plan.spec.deterministic_noise:
        return PrivacyAnswer("No protection", "privacy.deterministic_noise is set, so anybody can subtract the noise.")
    answer = f"{budget.spent:.2f}" if budget.limit is None else f"{budget.spent:.2f} of {budget.limit:g}"
    if budget.rounds_left is not None:
        answer += f", enough for {counted(budget.rounds_left, 'more round')}"
    elif budget.round < facts.rounds and budget.steps:
        enough = budget.limit is not None and account.owner
        answer += f", enough for all {facts.rounds} rounds" if enough else f", and {budget.steps[-1]:.2f} in the end"
    whose = "" if account.owner else " This run only: what sites have spent before is not known here."
    unit = f", for each {'person' if account.person else 'example'}" if account.plan.spec.per_example else ""
    if any(charge.person != account.person for charge in account.ledger.charges):
        unit = ". It is the sum of runs with different units, and a guarantee for none of them"
    return PrivacyAnswer(answer, f"At delta {_limits(account)[0][2]:.2g}{unit}.{whose}")


def _limits(account: Account) -> list[tuple[Spent, float, float]]:
    """What counts against each limit, with its epsilon (0: none) and delta. The lowest limit is the first."""
    limits = [(account.spent, account.plan.spec.epsilon_max, account.plan.delta)]
    if (own := account.ledger.limit) is not None:
        limits.append((account.ledger.spent, own.epsilon, own.delta))
    return sorted(limits, key=lambda limit: limit[1] or math.inf)


def _cost(plan: Plan, first: int, stop: int) -> Spent:
    """The cost of taking part from the `first` time (from 0) until before the `stop`th."""
    if stop <= first:
        return Spent()
    if plan.spec.mechanism == "tree":
        return plan.cost(0, first)
    if plan.spec.mode == "decor":  # each round has its own graph
        return Spent(math.fsum(plan.unit[first:stop]) / plan.multiplier**2)
    return plan.cost(0, first) * (stop - first)
