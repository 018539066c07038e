"""It gives the regression over the joined columns, and what leaves a party says nothing that it should not."""

import json
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any, cast

import numpy as np
import pytest

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, load_config
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.crypto.ciphertexts import Sealer, from_bytes, to_bytes
from p2pfl.crypto.paillier import generate
from p2pfl.errors import ConfigError, CourseError, RemoteProtocolError
from p2pfl.learn.columns.block_logistic import Floats, sigmoid
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.vertical.comparison import array_of, tensor_of
from p2pfl.tables.vertical.methods.logistic import GiveScores, LogisticPassiveParty, LogisticSettings, Step
from tests.rounds.kit import At
from tests.sweeps import full

pytestmark = pytest.mark.slow

pytest.importorskip("sklearn", reason="pip install scikit-learn")


def prepared(n: int = 3, columns: dict[str, list[str]] | None = None, share: float = 0.2, **course: Any) -> Setup:
    """A share of the data, with a key that hides nothing, and without the limits that keep columns and labels safe."""
    safe_with = {"rows_per_column": 0, "columns_per_score": 0}
    return prepare(
        from_mapping(
            {
                "course": {"name": "vertical-logistic", "key_bits": 256, "insecure_keys": True, **safe_with, **course},
                "topology": {"n": n},
                "data": {"source": "breast-cancer", "subsample": share, "standardise": True},
                "partition": {"scheme": "columns", "columns": columns or {}},
            }
        )
    )


def joined(setup: Setup) -> tuple[Floats, Floats]:
    """The training part, as one who had all columns would see it."""
    shards = [setup.shards[seat] for seat in range(setup.topology.n)]
    x = np.concatenate([shard.dataset.x[shard.indices].numpy() for shard in shards], 1).astype(np.float64)
    return x, shards[0].labels.numpy().astype(np.float64)


@pytest.mark.parametrize("n", [full(2), 3])
def test_it_is_the_regression_over_the_joined_columns(n: int) -> None:
    from sklearn.linear_model import LogisticRegression

    setup = prepared(n, rounds=60, l2=100.0)
    x, y = joined(setup)
    assert x.shape == (91, 30)
    expected = LogisticRegression(alpha=100, tol=1e-12, max_iter=100_000).fit(x, y)
    outcome = simulate(setup)
    found = setup.layout.views(outcome.params.numpy())
    coefficients = np.concatenate([found[f"{seat}.1.weight"][0] for seat in range(n)])
    np.testing.assert_allclose(coefficients, expected.coef_[0], atol=2e-6)
    np.testing.assert_allclose(found["0.1.bias"], expected.intercept_, atol=2e-5)
    assert not any(found[f"{seat}.1.bias"].any() for seat in range(1, n))


def test_what_a_round_tells_is_true() -> None:
    from sklearn.metrics import roc_auc_score

    setup = prepared(columns={"1": ["error *"], "2": ["worst *", "mean area"]}, rounds=3)
    outcome, found = simulate(setup), 0.0
    layout = setup.layout.views(outcome.params.numpy())
    for seat in range(3):
        test = setup.shards[seat].dataset.test
        x = test.dataset.x[test.indices].numpy()
        found = found + x @ layout[f"{seat}.1.weight"][0] + layout[f"{seat}.1.bias"]
    y = setup.dataset.test.labels.numpy()
    metrics = outcome.rounds[-1].metrics
    assert metrics["auc"] == pytest.approx(roc_auc_score(y, found)) and metrics["auc"] > 0.95
    assert metrics["accuracy"] == pytest.approx(np.mean((found > 0) == y))
    assert metrics["loss"] == pytest.approx(-np.log(sigmoid(np.where(y == 1, found, -found))).mean(), rel=1e-5)


def test_a_sample_of_the_rows_will_do() -> None:
    every, some = (simulate(prepared(share=1.0, rounds=10, rows=rows)) for rows in (0, 200))
    assert some.bytes < 0.6 * every.bytes
    assert some.rounds[-1].metrics["loss"] < 1.5 * every.rounds[-1].metrics["loss"]


def test_a_pause_changes_nothing() -> None:
    setup = prepared(rounds=4)
    kept: list[Checkpoint] = []
    paused = simulate(setup, start=Checkpoint(RunTotals(every=1)), saved=kept.append, until=3)
    assert len(paused.rounds) == 3
    assert simulate(setup, start=kept[-1]).params.equal(simulate(setup).params)


def _host(rows: int) -> tuple[LogisticPassiveParty, Floats]:
    setup = prepared(rounds=1)
    place = SeatContext(1, setup.topology, setup.learner(1, Inline()), setup.config.course)
    host = LogisticPassiveParty(place)
    host._seen, host.rows, host.training = rows, setup.shards[1].indices.numpy()[:rows], rows
    host.begin(0)
    return host, host.table.x[host.rows].numpy().astype(np.float64)


def test_sums_are_masked_before_they_leave() -> None:
    """The same ones look like any number each time, and only the host can tell what they are."""
    key, draw = generate(512, Random(1).randbytes, insecure=True), Random(2).randbytes
    host, x = _host(60)
    host.public = key.public
    residuals, sealer = np.random.default_rng(0).uniform(-1, 1, 60), Sealer(key, draw)
    sealed = to_bytes(key.public, [sealer.encrypt(round(value * 2**24)) for value in residuals])
    seen = []
    for _ in range(20):
        sums, host._masks = host._weigh(np.arange(60), np.frombuffer(sealed, np.uint8), draw)
        opened = [key.decrypt(each) % key.public.n for each in from_bytes(key.public, sums)]
        seen += opened
        np.testing.assert_allclose(host._unmasked(opened), x.T @ residuals, atol=1e-5)
    assert len(set(seen)) == len(seen) and min(seen).bit_length() > 495
    assert abs(np.mean([number / key.public.n for number in seen]) - 0.5) < 0.15


def test_a_host_goes_on_with_what_an_earlier_version_kept() -> None:
    """It had not noted which combinations of columns scores had shown."""
    setup = prepared(columns={"1": ["error *", "worst *"]}, n=2, rounds=9, columns_per_score=4)
    hosts = [
        LogisticPassiveParty(SeatContext(1, setup.topology, setup.learner(1, Inline()), setup.config.course))
        for _ in range(2)
    ]
    for host in hosts:
        host.rows, host.training = setup.shards[1].indices.numpy(), len(setup.shards[1].indices)
        host.begin(0)
    hosts[0]._step(np.ones(20), 0.0)
    kept = dict(hosts[0].state())
    del kept["shown"]
    hosts[1].resume(kept)
    assert hosts[1]._shown.shape == (20, 1)
    assert np.array_equal(hosts[0]._part.scores, hosts[1]._part.scores)


async def test_a_round_that_the_guest_has_forgotten_is_played_again() -> None:
    """As after a crash between a host's step and the guest's commit. An answer that was lost is given again."""
    key, draw = generate(512, Random(1).randbytes, insecure=True), Random(2).randbytes
    host, guest = _host(60)[0], cast("Peer", At(0))
    host.public = key.public
    sealer = Sealer(key, draw)
    sealed = to_bytes(key.public, [sealer.encrypt(1 << 23) for _ in range(60)])
    sums, host._masks = host._weigh(np.arange(60), np.frombuffer(sealed, np.uint8), draw)
    opened = [key.decrypt(each) % key.public.n for each in from_bytes(key.public, sums)]
    content = np.frombuffer(b"".join(number.to_bytes(64, "big") for number in opened), np.uint8).reshape(-1, 64)
    step = Step(0, tensor_of(content), 0.5)
    first = await host.step(step, guest)
    with pytest.raises(RemoteProtocolError):  # only seat 0 gets the scores again
        await host.step(step, cast("Peer", At(2)))
    assert await host.step(step, guest) == first and array_of(first.scores, np.float64).any()
    host.begin(0)
    assert not array_of((await host.score(GiveScores(0), guest)).scores, np.float64).any()
    assert await host.step(step, guest) == first
    with pytest.raises(RemoteProtocolError, match="seat 2 may not send this"):
        await host.score(GiveScores(1), cast("Peer", At(2)))
    with pytest.raises(RemoteProtocolError, match="round 4 was requested, but round 2 is next"):
        await host.score(GiveScores(3), guest)


def test_the_guest_stops_where_labels_could_be_solved_for() -> None:
    setup = prepared(2, rounds=1, rows_per_column=30)
    few = {seat: replace(shard, indices=shard.indices[:25]) for seat, shard in setup.shards.items()}
    tables = {seat: replace(shard.dataset, train_indices=shard.indices) for seat, shard in few.items()}
    shards = {seat: replace(shard, dataset=tables[seat]) for seat, shard in few.items()}
    with pytest.raises(
        CourseError, match=r"seat 1 has 15 columns, and could solve for the labels of 25 rows; .* at most"
    ):
        simulate(replace(setup, shards=shards))
    with pytest.raises(CourseError, match=r"seat 1 has 15 columns, .* of 91 rows from 4 samples of 60; .* 30 rows for"):
        simulate(prepared(2, rounds=4, rows=60, rows_per_column=30))


def test_scores_show_a_few_combinations_of_columns_whatever_the_guest_sends() -> None:
    """Sums that it has made up, in as many rounds as it likes, some of them again and again."""
    setup = prepared(columns={"1": ["error *", "worst *"]}, n=2, rounds=50, columns_per_score=4)
    host = LogisticPassiveParty(SeatContext(1, setup.topology, setup.learner(1, Inline()), setup.config.course))
    host.rows, host.training = setup.shards[1].indices.numpy(), len(setup.shards[1].indices)
    rng, scores = np.random.default_rng(0), []
    for round in range(50):
        host.begin(0 if round % 3 else 1)
        host._before = host._part.at
        host._step(rng.normal(size=20) * 100, 0.5)
        host.round = 1
        scores.append(host._part.scores)
    assert np.linalg.matrix_rank(np.stack(scores), tol=1e-6) == 20 // 4


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "words"),
    [
        ({"key_bits": 2048}, "key_bits is 2048; give at least 3072, or set course.insecure_keys to true for a trial"),
        ({"key_bits": 65, "insecure_keys": True}, "key_bits is 65; it must be an even number, at least 128"),
        ({"l2": -1.0}, "l2 is -1.0; it must not be negative"),
        ({"rounds": 0}, "rounds is 0"),
        ({"rejoin_seconds": -1.0}, "rejoin_seconds is -1.0"),
    ],
)
def test_settings_are_checked(course: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        LogisticSettings(**course)


def test_more_than_two_classes_are_refused_with_advice_that_works() -> None:
    config = from_mapping({"course": {"name": "vertical-logistic"}, "partition": {"scheme": "columns"}})
    with pytest.raises(ConfigError, match=r"data\.label has 10 classes.*vertical-boost") as refusal:
        prepare(config)
    assert "model.loss" not in str(refusal.value)


def of_numbers(folder: Path, unit: float, **course: Any) -> tuple[Path, Floats, Floats]:
    """A course file, six columns, and a label far from 0."""
    rng = np.random.default_rng(0)
    x = rng.normal(size=(100, 6)).astype(np.float32).astype(np.float64)
    y = (x @ rng.normal(size=6) + rng.normal(size=100) + 50) * unit
    np.savetxt(folder / "table.csv", np.c_[x, y], "%.9g", ",", header="a,b,c,d,e,f,label", comments="")
    settings = {"key_bits": 256, "rows_per_column": 0, "columns_per_score": 0, **course}
    (folder / "course.toml").write_text(
        f"""
        topology = {{n = 3}}
        data = {{source = '{folder / "table.csv"}', task = "regression"}}
        partition = {{scheme = "columns"}}
        [course]
        name = "vertical-logistic"
        insecure_keys = true
        """
        + "\n".join(f"{name} = {value}" for name, value in settings.items())
    )
    return folder / "course.toml", x, y


@pytest.mark.parametrize(("l2", "unit"), [(0.0, 1e4), (20.0, 1e-4)])
def test_a_label_of_numbers_gives_least_squares(tmp_path: Path, l2: float, unit: float) -> None:
    setup = prepare(load_config(of_numbers(tmp_path, unit, rounds=70, l2=l2)[0]))
    x, y = joined(setup)
    rows = np.r_[np.c_[x, np.ones(len(x))], np.sqrt(l2) * np.eye(6, 7)]
    expected = np.linalg.lstsq(rows, np.r_[y, np.zeros(6)], rcond=None)[0]
    found = setup.layout.views(simulate(setup).params.numpy())
    coefficients = [*(found[f"{seat}.1.weight"][0] for seat in range(3)), found["0.1.bias"]]
    np.testing.assert_allclose(np.concatenate(coefficients) / unit, expected / unit, atol=2e-5)


def test_a_linear_model_predicts_in_the_units_of_the_label(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    course, _, y = of_numbers(tmp_path, 1000.0, rounds=10, columns_per_score=2)
    assert main(["simulate", str(course), "--runs", str(tmp_path), "--run", "mine"]) == 0
    run, to = str(tmp_path / "mine"), tmp_path / "predicted.csv"
    assert main(["predict", run, str(tmp_path / "table.csv"), "--to", str(to)]) == 0
    error = np.sqrt(np.mean((np.genfromtxt(to, delimiter=",", names=True)["predicted"] - y) ** 2))
    assert error < 0.8 * y.std()
    capsys.readouterr()
    assert main(["evaluate", run, "--data", str(tmp_path / "table.csv"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["metrics"]["rmse"] == pytest.approx(error, rel=1e-4)


def test_numbers_cannot_be_flipped(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"course\.label_epsilon"):
        prepare(load_config(of_numbers(tmp_path, 1.0, label_epsilon=1.0)[0]))
