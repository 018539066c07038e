"""On FedProx' synthetic data, the algorithms come in the order that the authors' program has found."""

from pathlib import Path

import pytest

from tests.published.fedprox import PUBLISHED, draw, played

pytestmark = pytest.mark.slow

ROUNDS = 8


def test_stragglers_help_and_a_pull_towards_the_model_helps_more(tmp_path: Path) -> None:
    source = tmp_path / "synthetic.npz"
    draw(source, seed=1)
    theirs = {cell: found.loss for cell, found in PUBLISHED[ROUNDS].items()}
    ours = {(stragglers, name): played(name, stragglers, source, ROUNDS).loss for stragglers, name in theirs}
    assert sorted(ours, key=ours.__getitem__) == sorted(theirs, key=theirs.__getitem__)
