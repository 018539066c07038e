"""The trees are those of plain boosting over the joined columns; what parties keep is enough to walk them."""

import hashlib
from typing import Any, cast

import numpy as np
import pytest
import torch

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.errors import ConfigError, RemoteProtocolError
from p2pfl.learn.columns.block_logistic import Floats, sigmoid
from p2pfl.learn.columns.boosted_trees import Trees, cuts_of, merged_cuts
from p2pfl.learn.columns.joint_metrics import joint_metrics
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.vertical.comparison import tensor_of
from p2pfl.tables.vertical.methods.boosting import BoostActiveParty, BoostSettings
from p2pfl.tables.vertical.tree_passive import BoostPassiveParty, SplitNodes
from tests.rounds.kit import At

pytestmark = pytest.mark.slow

pytest.importorskip("sklearn", reason="pip install scikit-learn")


def prepared(n: int = 3, **course: Any) -> Setup:
    """A key that hides nothing."""
    return prepare(
        from_mapping(
            {
                "course": {"name": "vertical-boost", "key_bits": 256, "insecure_keys": True, "min_rows": 0, **course},
                "topology": {"n": n},
                "data": {"source": "breast-cancer", "subsample": 0.5},
                "partition": {"scheme": "columns", "columns": {"1": ["error *", "mean area"]}},
            }
        )
    )


def joined(setup: Setup) -> Any:
    return np.concatenate([setup.shards[seat].dataset.x.numpy() for seat in range(setup.topology.n)], 1)


def boosted(setup: Setup, x: Any, y: Floats, training: Any) -> Floats:
    """Plain boosting, as one would write it who has all columns: what it says of each row of x."""
    rules: BoostSettings = setup.config.course
    cuts, z = cuts_of(x[training], rules.bins), np.zeros(len(x))
    inside = np.zeros(len(x), bool)
    inside[training] = True

    def worth(rows: Any) -> float:
        return float(first[rows & inside].sum() ** 2 / (second[rows & inside].sum() + rules.l2))

    def grow(rows: Any, depth: int) -> None:
        best, chosen = 0.0, None
        for column, ends in enumerate(cuts if depth else ()):
            for end in ends[np.isfinite(ends)]:
                left, right = rows & (x[:, column] <= end), rows & (x[:, column] > end)
                gain = worth(left) + worth(right) - worth(rows)
                heavy = min(second[left & inside].sum(), second[right & inside].sum()) >= rules.min_child_weight
                if heavy and gain > best + 1e-6:
                    best, chosen = gain, (left, right)
        if chosen is None:
            own = rows & inside
            z[rows] -= rules.lr * first[own].sum() / (second[own].sum() + rules.l2)
        else:
            for side in chosen:
                grow(side, depth - 1)

    for _ in range(rules.rounds):
        chance = sigmoid(z)
        first, second = chance - y, chance * (1 - chance)
        grow(np.ones(len(x), bool), rules.depth)
    return z


def walked(setup: Setup, outcome: Outcome) -> Floats:
    """What the parts of all parties, put together, say of each row."""
    parts, x = setup.layout.views(outcome.params.numpy()), joined(setup)
    trees = Trees(x.shape[1:], *parts["0.leaf"].shape[:1], depth=setup.config.course.depth)
    owner, offset = parts["0.owner"], 0
    column, threshold = np.zeros_like(owner), np.zeros_like(owner)
    for seat in range(setup.topology.n):
        own = (owner == seat) & (parts[f"{seat}.column"] > 0)
        column[own] = parts[f"{seat}.column"][own] + offset
        threshold[own] = parts[f"{seat}.threshold"][own]
        offset += setup.shards[seat].dataset.x.shape[1]
    with torch.no_grad():
        for name, value in (("column", column), ("threshold", threshold), ("leaf", parts["0.leaf"])):
            getattr(trees, name).copy_(torch.from_numpy(value))
        return trees(torch.from_numpy(x)).double().numpy()


def test_it_is_plain_boosting_over_the_joined_columns() -> None:
    setup = prepared(2, rounds=6, depth=3)
    y = setup.dataset.y.numpy().astype(float)
    expected = boosted(setup, joined(setup), y, setup.dataset.train_indices.numpy())
    outcome = simulate(setup)
    np.testing.assert_allclose(walked(setup, outcome), expected, atol=1e-5)
    owners = setup.layout.views(outcome.params.numpy())["0.owner"]
    assert set(owners.ravel().tolist()) == {0, 1}, "both have splits"
    test = setup.dataset.test_indices.numpy()
    assert outcome.rounds[-1].metrics["loss"] == pytest.approx(
        joint_metrics(expected[test], y[test], 2)["loss"], abs=1e-5
    )


def test_two_classes_have_the_trees_of_release_266ab05() -> None:
    """Without any limit on splits, so that they depend on the last bits."""
    free = {"l2": 0.0, "min_rows": 0, "min_child_weight": 0.0, "lr": 1.0, "rounds": 14, "bins": 5, "send": "bins"}
    course = {"name": "vertical-boost", "key_bits": 256, "insecure_keys": True, **free}
    data = {"source": "breast-cancer", "subsample": 0.6, "standardise": False}
    tables = {"course": course, "topology": {"n": 2}, "data": data, "partition": {"scheme": "columns"}}
    params = simulate(prepare(from_mapping(tables))).params.numpy()
    assert hashlib.md5(params.tobytes(), usedforsecurity=False).hexdigest().startswith("617fd2a0a3")


def test_a_tree_may_grow_by_a_sample_of_the_rows() -> None:
    every, some = (simulate(prepared(2, rounds=5, rows=rows)) for rows in (0, 100))
    assert some.bytes < 0.8 * every.bytes
    assert some.rounds[-1].metrics["auc"] > every.rounds[-1].metrics["auc"] - 0.03


def test_a_pause_changes_nothing() -> None:
    setup = prepared(2, rounds=3, depth=2)
    kept: list[Checkpoint] = []
    simulate(setup, start=Checkpoint(RunTotals(every=1)), saved=kept.append, until=2)
    assert simulate(setup, start=kept[-1]).params.equal(simulate(setup).params)


async def test_a_host_refuses_a_split_that_singles_out_rows() -> None:
    """Whatever the guest counts."""
    setup = prepared(2, rounds=1, min_rows=10)
    host = BoostPassiveParty(SeatContext(1, setup.topology, setup.learner(1, Inline()), setup.config.course))
    host.rows, host.training = setup.shards[1].indices.numpy(), len(setup.shards[1].indices)
    host.begin(0)
    places, choice = np.full(host.training, -1), tensor_of(np.array([[0, 0, 7]]))
    places[:15] = 0
    with pytest.raises(RemoteProtocolError, match="a split with fewer than 10 rows on one side"):
        await host.split(SplitNodes(0, choice, tensor_of(places)), cast("Peer", At(0)))
    assert not host.params.any()


def test_splits_and_bins_of_hosts_have_enough_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    setup, sizes = prepared(2, rounds=8, min_rows=10), list[int]()
    split = BoostActiveParty._split

    async def seen(self: BoostActiveParty, node: Any, splits: Any, places: Any) -> Any:
        right, made = await split(self, node, splits, places)
        for each in made:
            sides = right[: self.training][places[: self.training] == each.choice[0]]
            sizes.extend(np.bincount(sides, minlength=2).tolist())
        return right, made

    monkeypatch.setattr(BoostActiveParty, "_split", seen)
    assert simulate(setup).rounds[-1].metrics["auc"] > 0.95
    assert len(sizes) > 20 and min(sizes) >= 10
    x = np.repeat([0.0, 1.0, 2.0, 3.0], [30, 4, 20, 7]).astype(np.float32)[:, None]
    assert merged_cuts(x, cuts_of(x, 16), 10)[0, :3].tolist() == [0.0, np.inf, np.inf]
    assert merged_cuts(x, cuts_of(x, 16), 0)[0, :3].tolist() == [0.0, 1.0, 2.0]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "words"),
    [
        ({"depth": 11}, "course.depth is 11; it must lie in"),
        ({"bins": 1}, "course.bins is 1; it must lie in"),
        ({"lr": 0.0}, "course.lr is 0.0"),
        ({"l2": -1.0}, "course.l2 is -1.0"),
        ({"key_bits": 1024}, "course.insecure_keys"),
    ],
)
def test_settings_are_checked(course: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        BoostSettings(**course)
