"""A site's policy in a group. Each rule binds, or is refused.

The rules about sums bind through `Policy.floors`, those about noise through `RecordGuard`, and `min_rows` through
`RowRule`. The others that are not named here only allow something that a group never does, such as running a peer's
code or choosing seeds.
"""

from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pfl.errors import ConfigError, PolicyError
from p2pfl.node.events import Note
from p2pfl.node.node import Node
from p2pfl.privacy.gate import Gate
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.policy_reader import read_policy
from p2pfl.sums.cover import MOST_SHARE
from p2pfl.sums.minimums import SiteMinimums

__all__ = ["RowRule", "check_share", "checked_policy", "gated", "given_policy"]


def gated(minimums: SiteMinimums, gate: Gate) -> SiteMinimums:
    """The minimums with `check_share`. A policy's own rule is stricter, and shows a cheating leader less."""
    return minimums if minimums.forbids_unequal_sums else replace(minimums, check_share=partial(check_share, gate))


def check_share(gate: Gate, share: float) -> None:
    """Stop a site that a masked mean would not hide. `share`: the least part of the weight that it may have."""
    if share >= MOST_SHARE:
        cause = f"this site has at least {int(100 * share)} % of the weight, so the masked mean nearly shows its value"
        gate.stop("unequal_sums", cause, "pass a weight nearer to those of the other sites")


class RowRule:
    """Holds the weight of each update and pooled call against `min_rows`, since a group never sees the rows."""

    def __init__(self, node: Node, policy: Policy) -> None:
        self._node = node
        self._min_rows = policy.min_rows or 1  # the default is for courses, which count the rows themselves
        self._has_told = False
        self._has_held_back = False

    def holds_back(self, weight: float) -> bool:
        """Whether `check` would raise, for a caller that then adds nothing instead. It says so the first time."""
        is_short = 1 < weight < self._min_rows
        if is_short and not self._has_held_back:
            self._has_held_back = True
            self._node.emit(Note(f"min_rows is {self._min_rows}, so a smaller weight counts as 0; collect more rows"))
        return is_short

    def check(self, weight: float) -> None:
        """Raise PolicyError for too few rows. Tell once of the default weight or a fraction, which count nothing."""
        if not weight or weight >= self._min_rows or self._min_rows == 1:
            return
        if weight > 1:
            raise PolicyError(
                f"min_rows is {self._min_rows}, but the weight is {weight:g}; bring more rows, or if the weight is no "
                "number of rows, check those in your program and set min_rows = 1",
                ("min_rows",),
            )
        if not self._has_told:
            self._has_told = True
            rule = f"min_rows = {self._min_rows}"
            self._node.emit(Note(f"{rule} is not checked for group.sum or a weight of 1 or less, which count no rows"))


def checked_policy(given: Policy | str | Path | None, *, is_masked: bool, has_folder: bool) -> Policy:
    """The policy that is given, or else that of the working folder.

    Raises ConfigError if it cannot be read, and PolicyError if the group cannot keep it.
    """
    policy = given_policy(given)
    if not policy.takes_record_noise:
        raise PolicyError(
            "the policy has epsilon_max, but a group has no client-level differential privacy; allow RecordNoise "
            "with example_epsilon_max, or run a course with [privacy]",
            ("epsilon_max",),
        )
    if table_rule := "columns" if policy.columns else "person" if policy.person else "":
        raise PolicyError(
            f"the policy has {table_rule}, but a group never sees your table; keep that rule in your program, and "
            "pass a policy without it",
            (table_rule,),
        )
    if policy.sum_rules and not is_masked:
        raise PolicyError(
            f"the policy has {policy.sum_rules[0]}, which needs masked sums; remove masked=False or --unmasked",
            (policy.sum_rules[0].partition(" = ")[0],),
        )
    if policy.sessions_per_hour and not has_folder:
        raise PolicyError(
            "the policy has sessions_per_hour, whose count must survive a restart; pass a folder",
            ("sessions_per_hour",),
        )
    return policy


def given_policy(path: object) -> Policy:
    """`checked_policy` without the checks."""
    if isinstance(path, Policy):
        return path
    if not (path is None or isinstance(path, str | Path)):
        raise ConfigError(f"policy is {path!r:.100}; pass a p2pfl.Policy, or the path of a policy.toml")
    rules = read_policy(path, is_of_script=True)
    rules.pop("policy", None)  # the path
    return Policy(**rules)
