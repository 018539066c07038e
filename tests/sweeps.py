"""Sweeps over many cases: CI runs a few cases of each, and `make test-all` runs them all."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable
from typing import Any

import hypothesis
import pytest

__all__ = ["REPRESENTATIVES", "SEEDS", "algorithms", "full", "scaled", "sweep"]

REPRESENTATIVES = (
    *("fedavg", "fedavg, compressed", "scaffold", "ditto", "hierarchical"),  # a server with rounds
    *("fedbuff", "vertical-logistic"),  # a server without rounds, and split columns
    *("dpsgd", "choco", "pushsum", "adpsgd", "epidemic", "plexus"),  # gossip in step, asynchronous, and sampled
)
SEEDS = int(os.environ.get("P2PFL_SEEDS", "200"))
"""The number of seeds of faults that `make test-all` tries."""


def full(*values: Any) -> Any:
    """A case that only `make test-all` runs."""
    return pytest.param(*values, marks=pytest.mark.full)


def sweep(cases: Iterable[Any], usual: Collection[Any]) -> list[Any]:
    """The values of one parameter. CI runs only the `usual` ones."""
    cases = list(cases)
    assert not [each for each in usual if each not in cases], "a usual case is not among the cases"
    return [each if each in usual else full(each) for each in cases]


def algorithms(names: Iterable[str], *also: str) -> list[Any]:
    """A sweep over algorithms. CI runs the representatives of the engines, and `also` these."""
    names = list(names)
    return sweep(names, {*REPRESENTATIVES}.intersection(names).union(also))


def scaled(examples: int) -> int:
    """A number of examples for hypothesis. CI tries the same part of it as of the default, 100."""
    return examples * hypothesis.settings().max_examples // 100
