"""The table of the kinds of own code against the algorithms. tests/course/client/test_matrix.py runs its cells."""

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.own_code import why_not_own_code

KINDS = {"arrays": "`--fit`, `--flower`", "without torch": "the same, without torch"}
PLAIN = ("fedavg", "fedasync", "fedopt", "fedavgm", "diloco", "fedswa")
"""Their clients only train the model that they get."""
_NEEDS_TORCH = "its clients do more than train the model that a server sends"


def refusal(kind: str, algorithm: str) -> str:
    """Why a cell does not run; empty if it does."""
    reason = why_not_own_code(algorithm, hooks=False)
    return reason or (_NEEDS_TORCH if kind == "without torch" and algorithm not in PLAIN else "")


def own_code_table() -> str:
    """One row for all algorithms with equal cells."""
    groups: dict[tuple[str, ...], list[str]] = {}
    for name in CATALOGUE:
        groups.setdefault(tuple(refusal(kind, name) for kind in KINDS), []).append(f"`{name}`")
    lines = [f"| algorithms | {' | '.join(KINDS.values())} | why not |", "|---" * (len(KINDS) + 2) + "|"]
    for reasons, names in sorted(groups.items(), key=lambda group: sum(map(bool, group[0]))):
        cells = " | ".join("refused" if reason else "runs" for reason in reasons)
        lines.append(f"| {', '.join(names)} | {cells} | {next(filter(None, reasons), '')} |")
    return "\n".join(lines)
