"""The limits on the work that one job may cause at a site. Those on its design are in tables/sums/added.py."""

from p2pfl.data.expression_syntax import Expression, in_sequence, parse
from p2pfl.data.specs import DataSpec

__all__ = ["MAX_SUM_SECONDS", "excess_work"]

MAX_SUM_SECONDS = 3600
"""For all answers of one job, without the time that it waits."""
_MAX_STEPS, _MAX_STEP_CELLS = 5000, 200_000_000
_ITEMS_PER_STEP = 10  # an item of a list is compared, but not judged


def excess_work(spec: DataSpec, rows: int) -> str:
    """A sentence for the submitter if the expressions of a course are too much work; otherwise an empty text."""
    expressions = [*in_sequence(spec.derive).values(), *([parse(spec.where, subset=True)] if spec.where else [])]
    steps = sum(_steps(part) for each in expressions for part in each.parts())
    if steps <= _MAX_STEPS and steps * rows <= _MAX_STEP_CELLS:
        return ""
    return (
        f"the job's expressions have {steps:,} steps, but a site computes at most {_MAX_STEPS:,}, and at most "
        f"{_MAX_STEP_CELLS:,} over all its rows; derive fewer or shorter columns, or ask the site to add them"
    )


def _steps(part: Expression) -> int:
    if part.kind == "list":
        return len(part.value or ()) // _ITEMS_PER_STEP
    return int(bool(part.arguments))
