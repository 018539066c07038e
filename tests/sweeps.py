"""Which cases of a test run when.

Each method and each fault has a usual case, in the tests that are about it. times.py chooses among those for CI.
`full` cases wait for `make test-all`, and are of two kinds:

- further seeds and sizes;
- further pairings of things that each have a usual case, such as an algorithm with a fault, two features, a fault on
  another event loop, or a program of the examples with another release.

`full` and `sweep` divide the values of one parameter. The mark `pairings` divides the product of several. Hypothesis
tries the same 25 examples in each run, and 100 new ones in `make test-all`.

Every test function has a case in CI, unless it is marked `download` or `soak`, or is in too_long.txt.

Before you mark a case `full`, check that the usual ones still reach its branches, above all in peer_protocol,
consensus, sums and privacy:

    coverage run --branch --include='p2pfl/peer_protocol/*' -m pytest tests/peer_protocol
"""

import os
from collections import Counter
from collections.abc import Collection, Iterable
from typing import Any

import hypothesis
import pytest

__all__ = ["OF_EACH_KIND", "SEEDS", "full", "further_pairings", "scaled", "sweep"]

SEEDS = int(os.environ.get("P2PFL_SEEDS", "200"))
"""The number of seeds of faults that `make test-all` tries."""
OF_EACH_KIND = (
    "fedavg",
    "scaffold",
    "fedbuff",
    "hierarchical",
    "ditto",
    "dpsgd",
    "choco",
    "adpsgd",
    "plexus",
    "gossip-diloco",
)
"""An algorithm for each way to run rounds and keep state. The usual cases pair a feature with these, not with all."""


def full(*values: Any) -> Any:
    """A case that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.full)


def sweep(cases: Iterable[Any], usual: Collection[Any]) -> list[Any]:
    """Seeds, sizes or pairings, of which all but the `usual` ones are `full`."""
    cases = list(cases)
    assert not [each for each in usual if each not in cases], "a named case is not among the cases"
    return [each if each in usual else full(each) for each in cases]


def further_pairings(cases: list[pytest.Function]) -> list[pytest.Function]:
    """The cases of a product that are left over once each value of each `parametrize` has a case.

    The cases whose ids are arguments of the mark `pairings` are never left over.
    """
    left = {case: [*enumerate(case.callspec._idlist)] for case in cases if not case.get_closest_marker("full")}
    uses: Counter[tuple[int, str]] = Counter()
    for case in [*left]:
        if case.callspec.id in case.get_closest_marker("pairings").args:
            uses.update(left.pop(case))
    while any(not uses[value] for values in left.values() for value in values):
        least_used = min(left, key=lambda case: sorted(uses[value] for value in left[case]))
        uses.update(left.pop(least_used))
    return [*left]


def scaled(examples: int) -> int:
    """A number of examples for hypothesis. CI tries the same part of it as of the default, 100."""
    return examples * hypothesis.settings().max_examples // 100
