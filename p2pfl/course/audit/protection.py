"""Names the protection of an audited course, and says which attacks it does not limit."""

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from p2pfl.course.audit.eavesdropping import Eavesdropper
    from p2pfl.course.audit.rows import RowAudit

__all__ = ["AuditedProtection", "audited_protection"]

_UNPROVEN = (
    "An attack that fails does not show that the course is safe: better attacks exist, and a node may also cheat."
)


class AuditedProtection(NamedTuple):
    """The protection that the attacks were up against."""

    name: str
    """Words that begin a sentence, such as "Without noise"."""
    caveat: str


def audited_protection(node: Eavesdropper | RowAudit) -> AuditedProtection:
    """The protection of the seat that `node` watches. Its epsilon is that of all rounds of the course."""
    config, budgets = node.setup.config, node.setup.budgets
    spec, course = config.privacy, config.shape.settings
    if node.setup.parts:
        epsilons = {"course.label_epsilon": course.label_epsilon, "course.column_epsilon": course.column_epsilon}
        noises = [f"{name} = {value:g}" for name, value in epsilons.items() if value]
        return AuditedProtection(f"With {' and '.join(noises) or 'no epsilon'}", _UNPROVEN)
    if budgets is None:
        name = "With a masked sum and no noise" if course.has_secure_sums else "Without noise or a masked sum"
        return AuditedProtection(name, f"{_UNPROVEN} Only an epsilon limits all of them, and this course has none.")
    plan = budgets.plan(node.seat)
    epsilon = spec.epsilon or plan.total.epsilon(plan.delta)
    trains = node.setup.kind.trains
    unit = ("person" if config.data.person else "example") if spec.per_example else "site"
    noise = (
        f"{'DP-SGD' if spec.per_example and trains else 'noise'} ({spec.mode}, epsilon {epsilon:.3g} for each {unit})"
    )
    if spec.mode == "cdp":
        limit = "The server adds the noise itself, so this epsilon does not limit the server's attacks."
    elif spec.deterministic_noise:
        limit = "This epsilon is not valid, because the noise follows from the seed."
    elif spec.per_example and trains:
        limit = (
            f"This epsilon limits what any attack learns about one {unit}. It does not hide a property of a whole "
            "site, or what a class looks like, so these two attacks are expected to succeed."
        )
    else:
        limit = f"This epsilon limits what any attack learns about {'one' if spec.per_example else 'a'} {unit}."
    return AuditedProtection(
        f"With {'a masked sum and ' if course.has_secure_sums else ''}{noise}", f"{limit} {_UNPROVEN}"
    )
