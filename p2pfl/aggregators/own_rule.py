"""Robust rules of a user's own: functions that `course.robust.rule` names by import path.

A rule gets those of these arguments that it has parameters for, and must have one of the first two:

- `rows`: all updates, (n, d) in float64, as differences to the model at the start of training. The rule returns the
  combined update, (d,), like the functions in coordinates.py.
- `products`: the inner products of all updates, (n, n). The rule returns a weight for each update, (n,), like the
  functions in combinations.py. This needs much less memory.
- `f`: `course.robust.byzantine`; `radius`: `course.robust.radius`; `seed`: another number in each round.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable, taken

if TYPE_CHECKING:
    from torch import Tensor

__all__ = ["OwnRule", "needs"]


_NEEDS = "p2pfl_needs"  # the attribute that `needs` sets
_TRIED = 5  # numbers in each update of a trial, and the fewest updates in a trial with sparse ones


def needs[RuleT: Callable[..., "Tensor"]](fewest: Callable[[int], int]) -> Callable[[RuleT], RuleT]:
    """Declare how many updates a rule needs to withstand `f` malicious ones. Without this, it is 2 f + 1.

    >>> from torch import Tensor
    >>> @needs(lambda f: 4 * f + 3)
    ... def cautious(rows: Tensor, f: int) -> Tensor:
    ...     return rows.sort(dim=0).values[2 * f : len(rows) - 2 * f].mean(dim=0)
    """

    def declare(rule: RuleT) -> RuleT:
        setattr(rule, _NEEDS, fewest)
        return rule

    return declare


@dataclass(frozen=True, slots=True)
class OwnRule:
    """A rule that an import path names."""

    path: str
    function: Callable[..., Any]
    names: tuple[str, ...]
    """The arguments that the function takes."""

    @classmethod
    def at(cls, path: str) -> Self:
        """Import a rule. Raises ConfigError if there is none, or if it needs arguments that it cannot have."""
        function = load_callable("course.robust.rule", path)
        names = taken(f"course.robust.rule {path!r}", function, ("rows", "products", "f", "radius", "seed"))
        one = ("rows" in names) != ("products" in names)
        require(one, f"course.robust.rule {path!r} must have a parameter named either rows or products")
        return cls(path, function, names)

    @property
    def by_rows(self) -> bool:
        """Whether the rule takes the updates themselves, and not their inner products."""
        return "rows" in self.names

    def takes_sparse(self, f: int, radius: float) -> bool:
        """Whether the rule keeps any entry that only one update has. Raises ConfigError."""
        import torch  # noqa: PLC0415 - every course file is read with this module

        if not self.by_rows:  # a weighted sum keeps all entries of the updates that it uses
            return True
        many = max(self.fewest(f), _TRIED)  # a median of one or two updates keeps everything
        # The updates also have entries in common, or a rule that compares directions would reject them all.
        common = 1 + torch.rand(many, _TRIED, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        rows = torch.cat([common, torch.eye(many, dtype=torch.float64)], dim=1)
        return bool(self(rows, f, radius, 0)[_TRIED:].any())

    def fewest(self, f: int) -> int:
        """The number of updates that the rule needs to withstand `f` malicious ones."""
        many = getattr(self.function, _NEEDS, lambda f: 2 * f + 1)(f)
        require(isinstance(many, int), f"course.robust.rule {self.path!r} needs {many!r} updates; give a whole number")
        return max(1, int(many))

    def attempt(self, many: int, f: int, radius: float) -> None:
        """Apply the rule to random updates, so that a mistake in it is found before the course. Raises ConfigError."""
        import torch  # noqa: PLC0415 - every course file is read with this module

        rows = torch.randn(many, _TRIED, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
        self(rows if self.by_rows else rows @ rows.T, f, radius, 0)

    def __call__(self, given: Tensor, f: int, radius: float, seed: int) -> Tensor:
        """Apply the rule to rows or products. Returns the combined update, or the weights, in float64.

        Raises ConfigError if the function fails or returns something else.
        """
        offered: Mapping[str, object] = {"rows": given, "products": given, "f": f, "radius": radius, "seed": seed}
        try:
            found = self.function(**{name: offered[name] for name in self.names})
        except Exception as error:
            raise ConfigError(f"course.robust.rule {self.path!r} failed: {failure_of(error)}") from error
        shape = (given.shape[1],)  # of both: n = n for products
        if not isinstance(found, type(given)) or found.shape != shape:
            what = f"a tensor of shape {tuple(found.shape)}" if isinstance(found, type(given)) else type(found).__name__
            wanted = "as long as one update" if self.by_rows else "with one weight for each update"
            raise ConfigError(
                f"course.robust.rule {self.path!r} returned {what} for {len(given)} updates; it must return a tensor "
                f"{wanted}, {shape}"
            )
        require(bool(found.isfinite().all()), f"course.robust.rule {self.path!r} returned NaN or infinite numbers")
        return found.double()
