"""Which cases of a test run when.

Each method and each fault has a named case in CI, in the tests that are about it. `full` cases wait for
`make test-all`, and are of two kinds:

- further seeds and sizes;
- further pairings of things that each have a case in CI, such as an algorithm with a fault, two features, a fault on
  another event loop, or a program of the examples with another release.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from typing import Any

import hypothesis
import pytest

__all__ = ["SEEDS", "full", "scaled", "sweep"]

SEEDS = int(os.environ.get("P2PFL_SEEDS", "200"))
"""The number of seeds of faults that `make test-all` tries."""


def full(*values: Any) -> Any:
    """A case that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.full)


def sweep(cases: Iterable[Any], usual: Collection[Any]) -> list[Any]:
    """Seeds, sizes or pairings, of which CI runs only the `usual` ones."""
    cases = list(cases)
    assert not [each for each in usual if each not in cases], "a named case is not among the cases"
    return [each if each in usual else full(each) for each in cases]


def scaled(examples: int) -> int:
    """A number of examples for hypothesis. CI tries the same part of it as of the default, 100."""
    return examples * hypothesis.settings().max_examples // 100
