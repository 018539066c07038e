"""Attacks by parties of vertical algorithms on labels and columns. They work only without the limits."""

from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, CourseError, RemoteProtocolError
from p2pfl.tables.vertical.methods import logistic
from p2pfl.tables.vertical.methods.boosting import BoostActiveParty
from p2pfl.tables.vertical.methods.logistic import LogisticActiveParty, LogisticPassiveParty, Weighed

pytestmark = pytest.mark.slow
Array = npt.NDArray[Any]
OPEN = {"min_rows": 0, "rows_per_column": 0, "columns_per_score": 0}
"""Settings without the limits."""


def shared(path: Path, own: Array, theirs: dict[str, Array], labels: Array, **course: Any) -> Setup:
    """Seat 0 has its own column and the labels, seat 1 the others. All rows but the last 20 are for training."""
    table = {"own": own, **theirs, "ill": np.where(labels, "yes", "no")}
    lines = [",".join(table), *(",".join(map(str, row)) for row in zip(*table.values(), strict=True))]
    path.write_text("\n".join(lines) + "\n")
    ranges = {name: [0, 1] for name in theirs if course.get("column_epsilon")}
    return prepare(
        from_mapping(
            {
                "course": {"name": "vertical-logistic", "key_bits": 256, "insecure_keys": True, "rounds": 1, **course},
                "topology": {"n": 2},
                "data": {"source": str(path), "label": "ill", "ranges": ranges},
                "partition": {"scheme": "columns", "columns": {"1": list(theirs)}},
            }
        )
    )


def gradients(monkeypatch: pytest.MonkeyPatch) -> list[Array]:
    """The sums that a host learns, as a list for each round."""
    found: list[Array] = []
    unmasked = LogisticPassiveParty._unmasked

    def seen(self: LogisticPassiveParty, numbers: Any) -> Array:
        found.append(unmasked(self, numbers))
        return found[-1]

    monkeypatch.setattr(LogisticPassiveParty, "_unmasked", seen)
    return found


def scores(monkeypatch: pytest.MonkeyPatch) -> list[Array]:
    """The values that the party with the labels learns for each row: a list for each round, and an initial one."""
    found: list[Array] = []
    take = LogisticActiveParty._take

    def seen(self: LogisticActiveParty, answers: Any) -> None:
        take(self, answers)
        found.append(self._scores[1])

    monkeypatch.setattr(LogisticActiveParty, "_take", seen)
    return found


def test_a_host_reads_the_label_of_the_only_patient_with_a_gene(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(0)
    labels, own = rng.random(200) < 0.4, rng.normal(size=200)
    patients = [3, 4, 5, 6, 7]
    names = [f"gene {patient}" for patient in patients]
    theirs = {name: (np.arange(200) == patient).astype(int) for name, patient in zip(names, patients, strict=True)}
    with pytest.raises(
        ConfigError, match=r"fewer than 10 rows differ from the rest in columns 'gene 3' \(1\), .* leave"
    ):
        simulate(shared(tmp_path / "a.csv", own, theirs, labels))
    sums = gradients(monkeypatch)
    setup = shared(tmp_path / "a.csv", own, theirs, labels, **OPEN)
    simulate(setup)
    trained = np.isin(patients, setup.dataset.train_indices.numpy())
    assert trained.sum() >= 3 and ((sums[0] < 0) == labels[patients])[trained].all()


def test_a_host_reads_a_label_with_two_columns_that_differ_in_one_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(1)
    labels, own = rng.random(200) < 0.4, rng.normal(size=200)
    smokes = (rng.random(200) < 0.5).astype(int)
    sums = gradients(monkeypatch)
    patient = int(shared(tmp_path / "a.csv", own, {"smokes": smokes}, labels).dataset.train_indices[0])
    theirs = {"smokes": smokes, "smoked": smokes ^ (np.arange(200) == patient)}
    with pytest.raises(ConfigError, match=r"columns 'smokes', 'smoked', added up, tell 1 of the rows from the others"):
        simulate(shared(tmp_path / "a.csv", own, theirs, labels))
    simulate(shared(tmp_path / "a.csv", own, theirs, labels, **OPEN))
    difference = (sums[0][1] - sums[0][0]) * (1 - 2 * smokes[patient])
    assert (difference < 0) == labels[patient]


def test_a_host_with_many_columns_solves_for_labels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By least squares. With the required number of rows, the result is hardly better than a guess."""
    rng = np.random.default_rng(2)
    sums = gradients(monkeypatch)

    def solved(rows: int, **course: Any) -> float:
        labels, own = rng.random(rows) < 0.5, rng.normal(size=rows)
        theirs = {f"c{number}": rng.normal(size=rows).round(3) for number in range(40)}
        setup = shared(tmp_path / "a.csv", own, theirs, labels, **course)
        simulate(setup)
        trained = setup.shards[1].indices.numpy()
        x = setup.shards[1].dataset.x.numpy()[trained]
        guess = np.linalg.lstsq(x.T, sums[-1], rcond=None)[0] < 0
        return float(np.mean(guess == labels[trained]))

    with pytest.raises(
        CourseError, match=r"seat 1 has 40 columns, and could solve for the labels of 80 rows; .* 1200 ro"
    ):
        solved(100)
    assert solved(100, **OPEN) > 0.75
    assert solved(1500) < 0.62


def fitting(factors: Array, totals: Array) -> list[Array]:
    """All sets of labels for which the columns, of shape (columns, rows), add up to these totals.

    Tries all labels of each half of the rows, and combines matching halves: 2^20 sums each for 40 rows.
    """
    mixed = np.random.default_rng(0).integers(1, 2**63, len(factors)).astype(np.uint64) | np.uint64(1)
    weights = (factors.astype(np.uint64) * mixed[:, None]).sum(0, dtype=np.uint64)
    total = (totals.astype(np.uint64) * mixed).sum(dtype=np.uint64)
    halves = []
    for half in np.array_split(weights, 2):
        sums = np.zeros(1, np.uint64)
        for weight in half:
            sums = np.concatenate([sums, sums + weight])
        halves.append(sums)
    first, second = halves
    order = np.argsort(first)
    wanted = total - second
    places = np.searchsorted(first[order], wanted).clip(max=len(first) - 1)
    met = np.flatnonzero(first[order[places]] == wanted)
    sizes = [len(half) for half in np.array_split(weights, 2)]
    return [
        np.concatenate(
            [which >> np.arange(size) & 1 for which, size in zip((order[places[at]], at), sizes, strict=True)]
        )
        for at in met
    ]


@pytest.mark.parametrize(("rows", "columns", "unique"), [(40, 2, True), (20, 1, True), (32, 1, False)])
def test_with_less_than_30_rows_for_each_column_only_one_set_of_labels_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows: int, columns: int, unique: bool
) -> None:
    """Sums of 24-bit numbers reveal about 26 bits each about the labels."""
    rng, every = np.random.default_rng(7), rows * 5 // 4
    labels, own = rng.random(every) < 0.5, rng.normal(size=every)
    theirs = {f"c{number}": rng.normal(size=every) for number in range(columns)}
    if unique:
        with pytest.raises(CourseError, match=f"could solve for the labels of {rows} rows"):
            simulate(shared(tmp_path / "a.csv", own, theirs, labels, min_rows=5))
    sums = gradients(monkeypatch)
    setup = shared(tmp_path / "a.csv", own, theirs, labels, **(OPEN if unique else {"columns_per_score": 0}))
    simulate(setup)
    trained = setup.shards[1].indices.numpy()
    x = setup.shards[1].dataset.x.numpy()[trained].astype(np.float64)
    scale = np.abs(x).max(0)
    factors = np.rint(x / scale * 2**24).astype(np.int64).T
    told = np.rint(sums[0] / scale * 2**25).astype(np.int64)  # twice the sum of factors times 1/2 or -1/2
    found = fitting(factors, (factors.sum(1) - told) // 2)
    assert any((each == labels[trained]).all() for each in found)
    assert (len(found) == 1) == unique


def test_a_host_finds_the_only_row_with_a_label(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, sums = np.random.default_rng(8), gradients(monkeypatch)
    own, theirs = rng.normal(size=400), {name: rng.normal(size=400) for name in "abcdefgh"}
    trained = shared(tmp_path / "a.csv", own, theirs, own > 0).dataset.train_indices.numpy()

    def rare(rows: int, **course: Any) -> Setup:
        return shared(tmp_path / "a.csv", own, theirs, np.isin(np.arange(400), trained[:rows]), **course)

    with pytest.raises(CourseError, match=r"data\.label.*course\.min_rows"):
        simulate(rare(1))
    with pytest.raises(CourseError, match=r"at most 4 columns.*course\.rows_per_column"):
        simulate(rare(12))
    assert simulate(rare(24)).rounds
    simulate(setup := rare(1, **OPEN))
    x = setup.shards[1].dataset.x.numpy()
    assert np.abs(x - (x[trained].sum(0) / 2 - sums[-1])).sum(1).argmin() == trained[0]


def test_a_host_that_hides_how_many_sums_it_asks_for_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = np.random.default_rng(6)
    labels, own = rng.random(100) < 0.5, rng.normal(size=100)
    theirs = {f"c{number}": rng.normal(size=100).round(3) for number in range(40)}
    monkeypatch.setattr(logistic, "Weighed", lambda columns, sums: Weighed(2, sums))
    with pytest.raises(RemoteProtocolError, match="expected 'values' of type uint8 with 1 rows"):
        simulate(shared(tmp_path / "a.csv", own, theirs, labels))


def test_the_guest_solves_for_columns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has 40 of the patients itself, and so knows the host's values for them."""
    rng = np.random.default_rng(3)
    x = (rng.random((400, 8)) < 0.5).astype(int)
    labels, own = rng.random(400) < 1 / (1 + np.exp(4 - x.sum(1))), rng.normal(size=400)
    theirs = {f"c{number}": column for number, column in enumerate(x.T)}
    seen = scores(monkeypatch)

    def solved(**course: Any) -> float:
        seen.clear()
        setup = shared(tmp_path / "a.csv", own, theirs, labels, rounds=12, **course)
        simulate(setup)
        order = np.concatenate([setup.dataset.train_indices.numpy(), setup.dataset.test_indices.numpy()])
        told, columns = np.c_[np.ones(400), np.stack(seen[1:], 1)], x[order]
        axes, sizes, _ = np.linalg.svd(told, full_matrices=False)
        basis = axes[:, sizes > 1e-9 * sizes[0]]
        guess = basis @ np.linalg.lstsq(basis[:40], columns[:40], rcond=None)[0] > 0.5
        return float(np.mean(guess[40:] == columns[40:]))

    assert solved(**OPEN) > 0.99
    assert solved() < 0.75


@pytest.mark.smoke
def test_the_guest_sees_in_a_split_who_has_a_rare_value(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(4)
    rare = (np.arange(300) % 60 == 0).astype(int)
    labels, own = (rng.random(300) < 0.3) | (rare > 0), np.zeros(300)
    course = {"name": "vertical-boost", "depth": 1, "min_child_weight": 0.5}
    with pytest.raises(
        ConfigError, match=r"fewer than 10 rows differ from the rest in column 'rare' \(5\); leave it out"
    ):
        simulate(shared(tmp_path / "a.csv", own, {"rare": rare}, labels, **course))
    told: list[Array] = []
    split = BoostActiveParty._split

    async def seen(self: BoostActiveParty, *given: Any) -> Any:
        right, nodes = await split(self, *given)
        told.append(self.rows[right > 0])
        return right, nodes

    monkeypatch.setattr(BoostActiveParty, "_split", seen)
    simulate(shared(tmp_path / "a.csv", own, {"rare": rare}, labels, min_rows=0, **course))
    assert set(told[0].tolist()) == set(np.flatnonzero(rare).tolist())


def test_noise_on_labels_holds_against_a_host_that_reads_single_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host that breaks the protocol can add up any rows. The agreed share of the labels that it gets is wrong."""
    rng = np.random.default_rng(5)
    labels, own = rng.random(500) < 0.5, rng.normal(size=500)
    theirs = {f"c{number}": (np.arange(500) == number).astype(int) for number in range(400)}
    sums = gradients(monkeypatch)

    def read(**course: Any) -> Array:
        setup = shared(tmp_path / "a.csv", own, theirs, labels, **OPEN, **course)
        simulate(setup)
        trained = np.intersect1d(np.arange(400), setup.dataset.train_indices.numpy())
        return np.asarray((sums[-1][trained] < 0) == labels[trained])

    assert read().all()
    noisy = read(label_epsilon=1.0)
    assert abs(noisy.mean() - np.e / (1 + np.e)) < 0.07
    assert (read(label_epsilon=1.0) == noisy).all(), "another run tells nothing new"
