"""Parties predict together what one party with all columns would."""

from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.compute.inline import Inline
from p2pfl.errors import ConfigError, RemoteProtocolError
from p2pfl.learn.columns.boosted_trees import Trees
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.tables.vertical.prediction import (
    PredictingActiveParty,
    PredictingPassiveParty,
    scores_of,
    sides_of,
    summed,
    walked,
)

ROWS, COLUMNS, PARTIES = 40, 3, 3
NAMES = [f"patient {row}" for row in range(ROWS)]
LACKING = {1: {3, 4}, 2: {4, 9}}  # rows that a host does not have


def own(seat: int) -> list[int]:
    """The rows of a party, in an order of its own."""
    rows = [row for row in range(ROWS) if row not in LACKING.get(seat, ())]
    return np.random.default_rng(seat).permutation(rows).tolist()  # type: ignore[no-any-return]


def together(roles: dict[int, Any]) -> PredictingActiveParty:
    run_virtual(World(PARTIES, lambda seat, compute: (roles[seat],), Inline()).run(lambda seconds, seat, event: None))
    guest: PredictingActiveParty = roles[0]
    assert {own(0)[row] for row in guest.common} == set(range(ROWS)) - {3, 4, 9}
    assert [roles[seat].rows for seat in (1, 2)] == [len(guest.common)] * 2
    return guest


@pytest.mark.slow
def test_scores_of_a_regression_add_up() -> None:
    scores = np.random.default_rng(0).normal(size=(PARTIES, ROWS))
    roles: dict[int, Any] = {
        seat: PredictingPassiveParty([NAMES[row] for row in own(seat)], scores_of(scores[seat][own(seat)]))
        for seat in (1, 2)
    }
    ours = scores[0][own(0)]
    roles[0] = PredictingActiveParty(
        [NAMES[row] for row in own(0)], (1, 2), lambda common, ask: summed(ours[common], (1, 2), ask)
    )
    guest = together(roles)
    np.testing.assert_allclose(guest.scores, scores.sum(0)[np.array(own(0))[guest.common]])


@pytest.mark.smoke
def test_trees_whose_splits_belong_to_several_parties_are_walked() -> None:
    rng, (trees, depth) = np.random.default_rng(1), (4, 3)
    x = rng.normal(size=(ROWS, PARTIES * COLUMNS)).astype(np.float32)
    whole = Trees((PARTIES * COLUMNS,), trees, depth)
    inner = whole.column.shape[1]
    column = rng.integers(0, PARTIES * COLUMNS + 1, (trees, inner))  # 0: no split
    with torch.no_grad():
        whole.column.copy_(torch.from_numpy(column))
        whole.threshold.copy_(torch.from_numpy(rng.normal(size=(trees, inner))))
        whole.leaf.copy_(torch.from_numpy(rng.normal(size=(trees, inner + 1))))
    owner = np.where(column > 0, (column - 1) // COLUMNS, 0)
    parts = []
    for seat in range(PARTIES):
        part = Trees((COLUMNS,), trees, depth)
        with torch.no_grad():
            part.owner.copy_(torch.from_numpy(owner * (seat == 0)))
            part.column.copy_(torch.from_numpy(np.where((owner == seat) & (column > 0), (column - 1) % COLUMNS + 1, 0)))
            part.threshold.copy_(whole.threshold)
            part.leaf.copy_(whole.leaf)
        parts.append(part)
    tables = [x[own(seat), seat * COLUMNS : (seat + 1) * COLUMNS] for seat in range(PARTIES)]
    roles: dict[int, Any] = {
        seat: PredictingPassiveParty([NAMES[row] for row in own(seat)], sides_of(parts[seat], tables[seat]))
        for seat in (1, 2)
    }
    roles[0] = PredictingActiveParty(
        [NAMES[row] for row in own(0)], (1, 2), lambda common, ask: walked(parts[0], tables[0][common], ask)
    )
    guest = together(roles)
    wanted = whole(torch.from_numpy(x[np.array(own(0))[guest.common]])).detach().numpy()
    np.testing.assert_allclose(guest.scores, wanted, rtol=1e-5, atol=1e-6)


def test_a_host_answers_for_its_own_nodes_only() -> None:
    apply = sides_of(Trees((1,), 2, 2), np.zeros((5, 1), np.float32))
    rows = np.arange(5)
    assert not apply(rows, np.zeros((2, 5), np.int64)).any()
    for wrong in (np.zeros((3, 5), np.int64), np.full((2, 5), 3)):
        with pytest.raises(RemoteProtocolError, match="nodes that 2 trees do not have"):
            apply(rows, wrong)


def test_without_a_common_row_nothing_is_predicted() -> None:
    hosts = {seat: PredictingPassiveParty(["other"], scores_of(np.zeros(1))) for seat in (1, 2)}
    guest = PredictingActiveParty(["one"], (1, 2), lambda common, ask: summed(np.zeros(1), (1, 2), ask))
    roles = {0: guest, **hosts}
    with pytest.raises(ConfigError, match="no row in common"):
        run_virtual(World(PARTIES, lambda seat, compute: (roles[seat],), Inline()).run(lambda *event: None))
