"""The statistics of vertical columns are those of pandas, and `course.select` trains as if the rest were not there."""

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import privacy_notes
from p2pfl.course.config import Config, from_mapping, load_config, to_mapping
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.disclosures import leaving
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.crypto.ciphertexts import Sealer
from p2pfl.crypto.paillier import generate
from p2pfl.errors import ConfigError, CourseError, RemoteProtocolError
from p2pfl.tables.results.drawings import drawn, markup
from p2pfl.tables.vertical.comparison import tensor_of
from p2pfl.tables.vertical.parties import Match, SelectColumns
from p2pfl.tables.vertical.relevance import Relevance
from p2pfl.tables.vertical.survey import PartyColumns, Survey, SurveyLabels
from tests.course.hosting.kit import Sites, played
from tests.end_to_end.process import free_port, node
from tests.rounds.kit import At
from tests.sweeps import full

pytestmark = pytest.mark.slow
pd = pytest.importorskip("pandas", reason="pip install pandas")
STATISTICS = "vertical-statistics"
WEAK = ["own noise", "noise", "tiny"]
ROWS = 400


@pytest.fixture(autouse=True)
def frame(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The columns `age` and `own noise` are those of seat 0."""
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(0)
    age, noise, own, tiny = rng.normal(size=(4, ROWS)).round(3)
    delay, town = rng.integers(-2, 5, ROWS), rng.choice(["Bern", "Chur", "Sion"], ROWS)
    amount = age + delay / 2 + 2 * (town == "Chur") + rng.normal(size=ROWS)
    columns = {"age": age, "own noise": own, "delay": delay, "noise": noise, "town": town, "tiny": tiny / 100}
    found = pd.DataFrame({**columns, "amount": amount.round(3), "label": (amount > 1).astype(int)})
    found.to_csv("table.csv", index=False)
    return found


def config(name: str = STATISTICS, data: dict[str, Any] | None = None, **course: Any) -> Config[Any]:
    tables = {
        "course": {"name": name, "rounds": 3, "key_bits": 256, "insecure_keys": True, **course},
        "topology": {"n": 3},
        "data": {"source": "table.csv", "drop": ["amount"], "standardise": True, **(data or {})},
        "partition": {"scheme": "columns", "columns": {"1": ["delay", "nois*"], "2": ["t*"]}},
    }
    return from_mapping(tables)


def measured(given: Config[Any]) -> dict[str, Any]:
    result = msgspec.json.decode(simulate(prepare(given)).result, type=Relevance)
    return {column.name: column for column in result.columns}


def test_they_are_those_of_pandas(frame: Any) -> None:
    found = measured(config(bins=4, cuts={"delay": [-1, 0, 1, 2]}))
    assert {name: each.seat for name, each in found.items()} == dict(zip(frame, [0, 0, 1, 1, 2, 2], strict=False))
    for name, column in found.items():
        values = frame[name]
        if name != "town":
            edges = [-1, 0, 1, 2] if name == "delay" else values.quantile([0.25, 0.5, 0.75], interpolation="lower")
            values = pd.cut(values, [-np.inf, *edges, np.inf])
        counts = pd.crosstab(values, frame["label"])
        shares = counts / counts.sum()
        evidence = np.log(shares[1] / shares[0])
        assert [(each.rows, each.positives) for each in column.bins] == [(a + b, b) for a, b in counts.to_numpy()]
        assert [each.evidence for each in column.bins] == pytest.approx(evidence.tolist(), abs=1e-12)
        assert column.information_value == pytest.approx(((shares[1] - shares[0]) * evidence).sum(), abs=1e-12)
        numbers = frame[name] == "Chur" if name == "town" else frame[name]
        assert column.correlation == pytest.approx(numbers.corr(frame["label"]), abs=1e-6)
        assert all(each.name for each in column.bins) == (column.seat == 0) == any(each.name for each in column.bins)


def test_a_label_of_numbers_has_only_correlations(frame: Any) -> None:
    found = measured(config(data={"label": "amount", "drop": ["label"], "task": "regression"}))
    for name in ("age", "delay", "noise"):
        assert found[name].correlation == pytest.approx(frame[name].corr(frame["amount"]), abs=1e-6)
        assert not found[name].bins and found[name].information_value is None


def test_missing_cells_have_a_bin_and_no_bin_is_small(frame: Any) -> None:
    frame.assign(delay=frame["delay"].mask(frame.index < 30)).to_csv("table.csv", index=False)
    found = measured(config(cuts={"noise": [-9, -2.5, 0, 2.5, 9]}, min_rows=7))
    assert (found["delay"].bins[-1].rows, found["delay"].bins[-1].positives) == (30, frame["label"][:30].sum())
    assert [each.rows for each in found["noise"].bins] == [sum(frame["noise"] <= 0), sum(frame["noise"] > 0)]


def test_the_result_tells_no_count_of_a_class_below_min_rows(frame: Any) -> None:
    flag = frame["label"].mask(frame.index.isin(frame.index[frame["label"] == 0][:3]), 1)
    kind = np.where(frame.index == 5, "Zug", frame["town"])
    frame.assign(noise=flag, **{"own noise": kind, "rare": frame.index == 7}).to_csv("table.csv", index=False)
    given = config(data={"label": "label"})
    exact, found = measured(replace(given, course=replace(given.course, min_rows=0))), measured(given)

    def fewest(columns: Any) -> int:
        return min(
            n for column in columns for each in column.bins for n in (each.positives, each.rows - each.positives) if n
        )

    assert fewest(exact.values()) == 1 and fewest(found.values()) >= 10
    assert sum(each.parts for each in found["age"].bins) == 10 > len(found["age"].bins) > 3
    assert found["age"].correlation == exact["age"].correlation
    assert found["age"].information_value == pytest.approx(exact["age"].information_value, rel=0.3)
    assert exact["noise"].correlation > 0.9 and exact["rare"].correlation is not None
    assert found["noise"].correlation is found["noise"].information_value is found["rare"].correlation is None
    assert "Zug" in str(exact["own noise"]) and "Zug" not in str(found["own noise"])
    assert "1 to " in pd.read_csv(run(given, "joined") / "bins.csv")["bin"][0]


@pytest.mark.parametrize("label", ["label", "amount"])
def test_labels_that_single_out_a_row_are_not_added_up(frame: Any, label: str) -> None:
    frame.assign(label=1 * (frame.index == 3), amount=frame["amount"].mask(frame.index == 3, 1e6)).to_csv(
        "table.csv", index=False
    )
    data = {"label": "amount", "drop": ["label"], "task": "regression"} if label == "amount" else {}
    with pytest.raises(CourseError, match=r"data\.label"):
        measured(config(data=data))


def test_a_column_that_separates_the_classes_is_the_strongest(frame: Any) -> None:
    frame.assign(noise=frame["label"]).to_csv("table.csv", index=False)
    assert max(measured(config()).values(), key=lambda column: column.information_value).name == "noise"


def run(given: Config[Any], name: str) -> Path:
    Path("course.json").write_text(json.dumps(to_mapping(given)))
    assert main(["simulate", "course.json", "--run", name]) == 0
    return Path("runs", name)


@pytest.mark.smoke
def test_categories_have_no_sign_and_the_bars_show_correlations_as_they_are(frame: Any) -> None:
    high = frame["amount"] > 1
    frame.assign(town=np.where(high, "yes", "no"), noise=np.where(high, "no", "yes"), tiny=1 - high).to_csv(
        "table.csv", index=False
    )
    given, size = config(data={"label": "amount", "drop": ["label"], "task": "regression"}), high.corr(frame["amount"])
    result = msgspec.json.decode(simulate(prepare(given)).result, type=Relevance)
    found = {each.name: each.correlation for each in result.columns}
    assert [found["town"], found["noise"], found["tiny"]] == pytest.approx([size, size, -size], abs=1e-6)
    picture = markup(drawn(result.shown()).figures[0])
    assert f"{size:.3f}" in picture and "%<" not in picture and "Shares" not in picture


def test_the_file_of_a_training_is_taken_without_its_training_settings_but_with_its_protections() -> None:
    def switched(name: str, **course: Any) -> Any:
        Path("course.json").write_text(json.dumps(to_mapping(config(name, **course))))
        return load_config(Path("course.json"), course=STATISTICS).course

    for name, course in [("vertical-boost", {"send": "bins", "depth": 2}), ("vertical-logistic", {})]:
        found = switched(name, min_rows=20, label_epsilon=2.0, select={"iv": 0.1}, **course)
        assert (found.name, found.min_rows, found.label_epsilon, found.key_bits) == (STATISTICS, 20, 2.0, 256)
    with pytest.raises(ConfigError, match="column_epsilon"):
        switched("vertical-boost", send="bins", column_epsilon=4.0)


def test_the_terminal_the_report_and_the_files_show_them(capsys: pytest.CaptureFixture[str]) -> None:
    folder, value = run(config(), "mine"), measured(config())["delay"].information_value
    assert f"{value:.3f}" in capsys.readouterr().out
    assert main(["report", str(folder), "--html", "report.html"]) == 0
    assert f"{value:.3f}" in Path("report.html").read_text() and "<svg" in Path("report.html").read_text()
    assert pd.read_csv(folder / "columns.csv", index_col="column")["information_value"]["delay"] == pytest.approx(value)
    assert main(["predict", str(folder), "table.csv"]) == main(["evaluate", str(folder)]) == 2
    assert STATISTICS in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "course"),
    [
        ("vertical-logistic", {"select": {"correlation": 0.2}}),
        full("vertical-logistic", {"select": {"iv": 0.25}, "columns_per_score": 0}),
        ("vertical-boost", {"select": {"iv": 0.25}}),
        ("vertical-forest", {"select": {"iv": 0.25}, "send": "bins"}),
    ],
)
def test_selected_columns_give_the_model_of_a_table_without_the_others(
    name: str, course: dict[str, Any], frame: Any
) -> None:
    def predicted(folder: Path) -> Any:
        assert main(["predict", str(folder), "table.csv", "--to", "predicted.csv"]) == 0
        return pd.read_csv("predicted.csv")["probability 1"]

    selected = run(config(name, **course), "selected")
    chances = predicted(selected)
    if name != "vertical-forest":  # it draws among the columns
        plain = config(name, {"drop": ["amount", *WEAK]}, **course | {"select": {}})
        plain = replace(plain, partition=replace(plain.partition, columns={"1": ("delay",), "2": ("town",)}))
        np.testing.assert_allclose(chances, predicted(run(plain, "plain")), atol=1e-5)
    frame.assign(**dict.fromkeys(WEAK, 5.0)).to_csv("table.csv", index=False)
    assert predicted(selected).equals(chances) and chances.corr(frame["label"]) > 0.4


def test_variance_is_that_before_standardising_and_needs_no_labels() -> None:
    setup = prepare(config("vertical-logistic", select={"variance": 0.01}))
    found = setup.layout.views(simulate(setup).params.numpy())
    assert (found["2.1.weight"][0] != 0).tolist() == [True, True, True, False] and found["1.1.weight"].all()
    assert setup.config.course.survey is None


def test_a_pause_keeps_the_selection() -> None:
    setup, kept = prepare(config("vertical-logistic", select={"iv": 0.25})), list[Checkpoint]()
    simulate(setup, start=Checkpoint(RunTotals(every=1)), saved=kept.append, until=2)
    assert simulate(setup, start=kept[-1]).params.equal(simulate(setup).params)


async def test_hosts_select_what_the_simulation_does(tmp_path: Path) -> None:
    given = config("vertical-logistic", select={"iv": 0.25}, columns_per_score=0)  # noise depends on a host's key
    models = await played(Sites(tmp_path, given), {1: "table.csv", 2: "table.csv"})
    assert [(models[seat] != 0).tolist() for seat in (0, 1)] == [[True, False, True], [True, False, False]]
    simulated = await asyncio.to_thread(simulate, prepare(given))
    assert torch.cat([models[seat] for seat in range(3)]).equal(simulated.params)


@pytest.mark.sockets
async def test_hosts_get_the_statistics_of_the_simulation_and_their_own_bins(tmp_path: Path, frame: Any) -> None:
    for seat, names in enumerate((["age", "label"], ["delay"], ["town"])):
        frame[names].sample(frac=1, random_state=seat).to_csv(f"t{seat}.csv", index_label="id")
    given = config(data={"source": str(tmp_path / "t{seat}.csv"), "group": "id", "drop": []})
    given = replace(given, partition=replace(given.partition, columns={}))
    course, address = tmp_path / "course.json", f"127.0.0.1:{free_port()}"
    course.write_text(json.dumps(to_mapping(given)))
    async with AsyncExitStack() as held:
        parties = [await held.enter_async_context(node(tmp_path / "0", "--course", str(course), "--listen", address))]
        for seat in ("1", "2"):
            joining = ("--peers", address, "--seat", seat, "--data.source", str(tmp_path / f"t{seat}.csv"))
            parties.append(await held.enter_async_context(node(tmp_path / seat, *joining)))
        assert [await party.end() for party in parties] == [0, 0, 0], [party.stderr for party in parties]
    first, _, last = (json.loads((tmp_path / seat / "runs/run/report.json").read_text())[STATISTICS] for seat in "012")
    assert first == json.loads((await asyncio.to_thread(simulate, prepare(given))).result)
    (town,) = last["columns"]
    assert [(each["name"], each["positives"]) for each in town["bins"]] == [
        ("Bern", None),
        ("Chur", None),
        ("Sion", None),
    ]


def test_a_party_that_restarts_keeps_its_result() -> None:
    setup = prepare(config())
    outcome = simulate(setup)
    for seat in range(3):
        (party,) = setup.roles(seat, Inline())
        party.resume(outcome.end.roles[seat][0])
        assert msgspec.json.decode(party.result, type=Relevance).seat == seat


@pytest.mark.smoke
def test_a_party_without_a_selected_column_is_named() -> None:
    with pytest.raises(CourseError, match=r"seat 1: course\.select keeps none"):
        simulate(prepare(config("vertical-boost", select={"correlation": 0.99})))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "data", "course", "field"),
    [
        (STATISTICS, {}, {"cuts": {"age": [2, 1]}}, "course.cuts.age"),
        (STATISTICS, {}, {"select": {"iv": 0.1}}, "course.select"),
        (STATISTICS, {"label": "town"}, {}, "data.label"),
        ("vertical-boost", {}, {"select": {"correlation": 2}}, "course.select.correlation"),
        ("vertical-boost", {"label": "delay"}, {"select": {"correlation": 0.1}}, "course.select.correlation"),
        ("vertical-boost", {"task": "regression"}, {"select": {"iv": 0.1}}, "course.select.iv"),
        ("vertical-boost", {}, {"select": {"iv": 0.1}, "send": "bins", "column_epsilon": 1}, "course.select"),
    ],
)
def test_mistakes_are_named(name: str, data: dict[str, Any], course: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        given = config(name, data, **course)
        prepare(replace(given, partition=replace(given.partition, columns={})))


def test_users_and_sites_are_told_what_leaves() -> None:
    def told(given: Config[Any]) -> tuple[bool, bool, bool]:
        leaves = " ".join(row.what for row, _ in leaving(terms_of(given)))
        return "in each" in " ".join(privacy_notes(given)), "in each bin" in leaves, "names of its columns" in leaves

    assert told(config()) == (True, True, True)
    assert told(config("vertical-logistic", select={"iv": 0.1})) == (True, True, False)
    assert told(config("vertical-logistic", select={"variance": 0.1})) == (False, False, False)


def columns_of(setup: Setup) -> PartyColumns:
    return PartyColumns(setup.shards[1].dataset, np.arange(ROWS), setup.config.course.survey, by_bins=True)


def test_a_selection_shows_no_names_and_only_the_sums_that_it_needs() -> None:
    by_value, by_correlation = (
        columns_of(prepare(config("vertical-boost", select={limit: 0.1}))).layout for limit in ("iv", "correlation")
    )
    assert all(each.rows and not each.name and not each.weighted for each in by_value)
    assert all(each.weighted and not each.name and not each.rows for each in by_correlation)


async def test_a_party_answers_only_what_its_own_course_has() -> None:
    leader: Any = At(0)
    rows, nothing = np.arange(ROWS), tensor_of(np.zeros((ROWS, 64), np.uint8))
    (party,) = prepare(config("vertical-logistic")).roles(1, Inline())
    party.rows, party._matched = rows, Match(0, ROWS, tensor_of(rows), b"")
    with pytest.raises(RemoteProtocolError, match="has none"):
        await party.survey(Survey(tensor_of(rows), nothing, True), leader)
    with pytest.raises(RemoteProtocolError, match="no selection"):
        await party.select(SelectColumns((True, False)), leader)
    (party,) = prepare(config()).roles(1, Inline())
    party.rows, party._matched = rows, Match(0, ROWS, tensor_of(rows), b"")
    for few in (rows[:2], rows // 2):
        with pytest.raises(RemoteProtocolError, match="different rows"):
            await party.survey(Survey(tensor_of(few), nothing, True), leader)


def test_an_active_party_that_cheats_reads_the_value_of_a_row(frame: Any) -> None:
    """It claims that only this row has the second class."""
    sealer = Sealer(generate(256, Random(1).randbytes, insecure=True), Random(2).randbytes)
    labels = SurveyLabels(np.eye(ROWS)[7], binary=True)
    answer = columns_of(prepare(config())).answer(sealer.public, labels.seal(sealer))
    noise = frame["noise"]
    assert labels.open(sealer, answer)[-1] / 2**20 == pytest.approx((noise[7] - noise.mean()) / noise.std(ddof=0), 1e-4)
