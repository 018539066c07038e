"""`p2pfl predict` and `p2pfl evaluate`: the model of a run on new data, as computed by hand."""

import copy
import csv
import io
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import numpy as np
import orjson
import pytest
import torch
from safetensors.numpy import load_file

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.model_inputs import INPUTS
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from tests.data.arrays.image_kit import scans
from tests.learn.kit import save_language_model, save_tokenizer

pytestmark = pytest.mark.slow
ROOT = Path(__file__).parents[2]
COLUMNS = ("age", "pressure", "sex", "diagnosis")
Row = dict[str, str]
Predict = Callable[..., list[Row]]


def patients(count: int, seed: int) -> list[Row]:
    rng = Random(seed)
    found = []
    for _ in range(count):
        age, pressure, sex = rng.randint(18, 90), round(rng.gauss(120, 15), 1), rng.choice("fm")
        ill = (age - 54) / 20 + (pressure - 120) / 15 + (0.8 if sex == "m" else -0.8) > 0
        row = (age, pressure, sex, "ill" if ill else "well")
        found.append(dict(zip(COLUMNS, map(str, row), strict=True)))
    return found


def write(path: Path, rows: list[Row], columns: tuple[str, ...] = COLUMNS, separator: str = ",") -> Path:
    path.write_text(
        "\n".join(separator.join(row) for row in ([*columns], *([row[c] for c in columns] for row in rows)))
    )
    return path


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A working folder with a finished run, `runs/mine`."""
    place = tmp_path_factory.mktemp("predict")
    write(place / "patients.csv", patients(300, 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(place)
        torch.set_num_threads(1)
        simulate(place, "mine")
        yield place


def simulate(place: Path, name: str, *more: str, data: str = "patients.csv", label: str = "diagnosis") -> Path:
    (place / "course.toml").write_text(
        f"""
        course = {{name = "fedavg", rounds = 4}}
        topology = {{n = 3}}
        data = {{source = "{data}", label = "{label}"}}
        model = {{name = "logistic"}}
        """
    )
    assert main(["simulate", "course.toml", "--run", name, *more]) == 0
    return place / "runs" / name


@pytest.fixture
def predict(place: Path, capsys: pytest.CaptureFixture[str]) -> Predict:
    def predicted(run: str, data: Path | str, *more: str, separator: str = ",") -> list[Row]:
        capsys.readouterr()
        assert main(["predict", f"runs/{run}", str(data), *more]) == 0, capsys.readouterr().err
        return list(csv.DictReader(io.StringIO(capsys.readouterr().out), delimiter=separator))

    return predicted


def refused(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main([*arguments]) == 2
    return capsys.readouterr().err


def by_hand(run: Path, row: Row) -> float:
    """The probability of `ill`."""
    inputs, weights = orjson.loads((run / INPUTS).read_bytes())["whole"], load_file(run / "model.safetensors")
    kind, standardised = inputs["kind"], inputs["standardised"]
    assert kind["features"] == ["age", "pressure", "sex=f", "sex=m"]
    x = np.array([float(row["age"]), float(row["pressure"]), row["sex"] == "f", row["sex"] == "m"])
    scaling = kind["scaling"] or standardised
    z = weights["1.weight"] @ ((x - scaling["means"]) / scaling["divisors"]) + weights["1.bias"]
    return float(np.exp(z[0]) / np.exp(z).sum())


@pytest.mark.parametrize("standardise", ["auto", "True"])
def test_predictions_are_those_of_the_weights_whatever_the_order_of_columns(
    place: Path, predict: Predict, standardise: str
) -> None:
    run = simulate(place, f"by-{standardise}", "--data.standardise", standardise)
    new = patients(9, 2)
    file = write(place / "new.csv", new, ("sex", "pressure", "age"), ";")
    for row, found in zip(new, predict(run.name, file, separator=";"), strict=True):
        chance = by_hand(run, row)
        assert float(found["probability ill"]) == pytest.approx(chance, abs=1e-5)
        assert float(found["probability well"]) == pytest.approx(1 - chance, abs=1e-5)
        assert found["predicted"] == ("ill" if chance > 0.5 else "well")
        assert found.items() >= {name: row[name] for name in ("sex", "pressure", "age")}.items()


def test_mistakes_in_the_data_are_named(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    new = patients(3, 2)
    renamed = [{"years": row["age"], "pressure": row["pressure"], "sex": row["sex"]} for row in new]
    cases = {
        "lacks 'age', and has 'years', which the model does not know": renamed,
        "line 2, column 'age' is empty; fill the cell, or remove the line": [{**new[0], "age": ""}, new[1]],
        "line 3, column 'age' is 'old', which is not a number": [new[0], {**new[1], "age": "old"}, *new],
        "has no rows": [],
    }
    for sentence, rows in cases.items():
        file = write(place / "wrong.csv", rows, tuple(rows[0]) if rows else COLUMNS)
        assert sentence in refused(capsys, "predict", "runs/mine", str(file))
    assert "is no run folder" in refused(capsys, "predict", "runs", "new.csv")


def test_a_file_needs_no_header_if_that_of_the_run_has_none(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    lines = (place / "patients.csv").read_text().splitlines()
    (place / "bare.csv").write_text("\n".join(lines[1:]))
    simulate(place, "named", "--data.names", *COLUMNS, data="bare.csv")
    simulate(place, "numbered", data="bare.csv", label="label")
    with_header = write(place / "new.csv", patients(3, 2), COLUMNS[:3])
    wanted = [row["probability ill"] for row in predict("mine", with_header)]
    assert [row["probability ill"] for row in predict("named", with_header)] == wanted
    (place / "without.csv").write_text("\n".join(with_header.read_text().splitlines()[1:]))
    for run in ("named", "numbered"):
        assert [row["probability ill"] for row in predict(run, place / "without.csv")] == wanted
        assert evaluated(capsys, run, "--data", "bare.csv") == evaluated(capsys, "mine", "--data", "patients.csv")


@pytest.mark.smoke
def test_text_stays_text_in_a_spreadsheet(place: Path, predict: Predict) -> None:
    new = [{**row, "id": text} for row, text in zip(patients(3, 2), ("=1+1", "-7", "@x"), strict=True)]
    file = write(place / "ids.csv", new, ("id", *COLUMNS))
    assert [row["id"] for row in predict("mine", file, "--id", "id")] == ["'=1+1", "-7", "'@x"]


def test_empty_cells_are_treated_as_in_the_training(place: Path, predict: Predict) -> None:
    new = patients(2, 2)
    file = write(place / "gaps.csv", [{**new[0], "pressure": ""}, new[1]])
    filling = simulate(place, "filling", "--data.missing", "fill")
    mean = np.mean([float(row["pressure"]) for row in patients(300, 1)])
    chance = by_hand(filling, {**new[0], "pressure": str(mean)})
    assert float(predict("filling", file)[0]["probability ill"]) == pytest.approx(chance, abs=1e-4)
    simulate(place, "dropping", "--data.missing", "drop")
    assert [bool(row["predicted"]) for row in predict("dropping", file)] == [False, True]


def test_a_regression_predicts_numbers(place: Path, predict: Predict) -> None:
    simulate(place, "numbers", "--data.task", "regression", "--data.label", "pressure", "--train.lr", "0.01")
    found = predict("numbers", write(place / "all.csv", patients(2, 2)))
    assert [*found[0]] == [*COLUMNS, "predicted"]
    assert all(float(row["predicted"]) for row in found)


def evaluated(capsys: pytest.CaptureFixture[str], run: str, *more: str) -> dict[str, float]:
    capsys.readouterr()
    assert main(["evaluate", f"runs/{run}", "--json", *more]) == 0
    found: dict[str, float] = orjson.loads(capsys.readouterr().out)["metrics"]
    return found


@pytest.mark.smoke
def test_an_evaluation_repeats_that_of_the_last_round(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    last = orjson.loads((place / "runs" / "mine" / "report.json").read_bytes())["metrics"]
    assert evaluated(capsys, "mine").items() <= last.items()


def test_an_evaluation_on_new_data_counts_the_right_predictions(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    file = write(place / "labelled.csv", patients(50, 3))
    right = np.mean([row["predicted"] == row["diagnosis"] for row in predict("mine", file)])
    assert evaluated(capsys, "mine", "--data", str(file))["accuracy"] == pytest.approx(right)


def test_a_folder_of_an_older_release_reads_its_data_again(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    older = place / "runs" / "older"
    shutil.copytree(place / "runs" / "mine", older)
    (older / INPUTS).unlink()
    file = write(place / "again.csv", patients(4, 2))
    assert predict("older", file) == predict("mine", file)
    course = orjson.loads((older / "course.json").read_bytes())
    course["data"]["source"] = "gone.csv"
    (older / "course.json").write_bytes(orjson.dumps(course))
    assert "gone.csv" in (said := refused(capsys, "predict", "runs/older", str(file)))
    assert "run this command where they are" in said


@pytest.mark.smoke
def test_figures_that_a_course_hides_are_not_stored(place: Path, predict: Predict) -> None:
    hiding = ["--privacy.mode", "cdp", "--privacy.noise-multiplier", "1", "--course.weights", "equal"]
    run = simulate(place, "hiding", "--data.standardise", "True", *hiding)
    stored = orjson.loads((run / INPUTS).read_bytes())["whole"]
    assert stored["standardised"] is None
    assert stored["kind"]["scaling"] is None
    assert predict("hiding", write(place / "new.csv", patients(2, 2)))  # the data are still here


def test_images_need_no_classes(place: Path, predict: Predict) -> None:
    from PIL import Image

    for shade, name in ((40, "dark"), (200, "light")):
        (place / "images" / name).mkdir(parents=True)
        for number in range(8):
            Image.new("L", (9, 9), shade + number).save(place / "images" / name / f"{number}.png")
    (place / "found").mkdir()
    Image.new("L", (30, 30), 201).save(place / "found" / "a.png")
    simulate(place, "images", "--train.lr", "0.01", "--course.rounds", "9", data="images")
    [found] = predict("images", place / "found")
    assert found["image"] == "a.png"
    assert found["predicted"] == "light"


def test_new_scans_are_read_as_in_the_run(place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]) -> None:
    scans(place / "scans")
    ids = ("--data.person", "{id}.png", "--data.group", "{id}.png")
    simulate(place, "scans", "--data.image-size", "8", "8", *ids, "--course.rounds", "10", data="scans")
    scans(place / "drawn", 3, seed=1)
    assert [row["predicted"] for row in predict("scans", place / "drawn")] == ["clear"] * 3 + ["lesion"] * 3
    (place / "one" / "lesion").mkdir(parents=True)
    (place / "drawn" / "lesion").rename(place / "one" / "lesion" / "ann")
    assert evaluated(capsys, "scans", "--data", str(place / "one"))["accuracy"] == 1
    for person in "bcdef":
        shutil.copytree(place / "one" / "lesion" / "ann", place / "one" / "lesion" / person)
    assert main(["evaluate", "runs/scans", "--data", str(place / "one")]) == 0
    assert "data.person" not in "".join(capsys.readouterr())


def test_parties_predict_together_from_the_folder_of_a_simulation(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("sklearn")
    data = load_dataset(DataSpec("breast-cancer"))
    rows = [dict(zip(data.features, map(str, row), strict=True)) for row in data.x.tolist()]
    labelled = [{**row, "label": data.classes[y]} for row, y in zip(rows, data.y.tolist(), strict=True)]
    file = write(place / "cells.csv", labelled, (*reversed(data.features), "label"))
    for name in ("vertical-logistic", "vertical-boost"):
        course = [str(ROOT / "examples" / "vertical.toml"), "--course.name", name, "--course.rounds", "2"]
        assert main(["simulate", *course, "--course.key-bits", "256", "--run", name]) == 0
        last = orjson.loads((place / "runs" / name / "report.json").read_bytes())["metrics"]
        own = evaluated(capsys, name)
        assert own == pytest.approx({metric: last[metric] for metric in own}, abs=1e-5)
        right = np.mean([row["predicted"] == row["label"] for row in predict(name, file)])
        assert evaluated(capsys, name, "--data", str(file))["accuracy"] == pytest.approx(right)


def test_a_run_loads_as_a_module(place: Path) -> None:
    model = copy.deepcopy(p2pfl.load_run("runs/mine"))
    row = patients(1, 2)[0]
    x = torch.tensor([[float(row["age"]), float(row["pressure"]), row["sex"] == "f", row["sex"] == "m"]])
    assert model(x).softmax(1)[0, 0].item() == pytest.approx(by_hand(place / "runs" / "mine", row), abs=1e-5)


def test_each_node_of_a_simulation_keeps_its_own_model(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    apart = ["--model.name", "mlp", "--partition.scheme", "dirichlet", "--partition.holdout", "0.3"]
    file = write(place / "new.csv", patients(4, 2))
    simulate(place, "heads", "--course.name", "fedper", *apart)
    assert predict("heads", file, "--seat", "1") != predict("heads", file, "--seat", "2")
    said = refused(capsys, "predict", "runs/heads", str(file))
    assert "the model of the server is trained only in part; choose a client's with --seat 1" in said
    last = orjson.loads((place / "runs" / "heads" / "report.json").read_bytes())["metrics"]
    losses = [evaluated(capsys, "heads", "--seat", seat)["loss"] for seat in ("1", "2")]
    assert min(losses) <= last["client_loss"] <= max(losses)
    simulate(place, "gossip", "--course.name", "dpsgd", "--topology.n", "5")
    of_nodes = [[float(row["probability ill"]) for row in predict("gossip", file, "--seat", seat)] for seat in "012"]
    assert of_nodes[0] != of_nodes[1]
    assert not (place / "runs" / "mine" / "seats.safetensors").exists(), "all nodes have the same model"


def test_ratings_come_from_the_client_of_each_user(
    place: Path, predict: Predict, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = Random(0)
    ratings = [{"user": f"u{user}", "item": f"i{item}", "rating": str(5 if user % 2 else 1)}
               for user in range(4) for item in rng.sample(range(9), 8)]  # fmt: skip
    write(place / "ratings.csv", ratings, ("user", "item", "rating"))
    private = ["--course.private", "user.*", "--course.evaluate", "clients", "--partition.scheme", "natural"]
    private += ["--partition.consistent"]
    model = ["--model.name", "matrix-factorization", "--topology.n", "5", "--train.epochs", "30", "--train.lr", "0.1"]
    simulate(place, "films", *private, *model, "--course.name", "fedopt", data="ratings.csv")
    asked = [{"item": "i3", "user": f"u{user}"} for user in range(4)]
    found = predict("films", write(place / "asked.csv", asked, ("item", "user")))
    assert [float(row["predicted"]) > 3 for row in found] == [False, True, False, True]
    last = orjson.loads((place / "runs" / "films" / "report.json").read_bytes())["metrics"]
    assert evaluated(capsys, "films")["loss"] == pytest.approx(last["client_loss"], rel=1e-5)


def test_a_language_model_is_measured_but_not_applied_to_rows(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("transformers")
    model = save_language_model(place / "llama")
    (place / "texts.csv").write_text("text\n" + "to be or not to be that is the question\n" * 12)
    texts = ["--data.task", "language", "--data.text", "text", "--data.tokenizer", str(model), "--data.window", "4"]
    tuned = ["--model.name", "language-model", "--model.parameters", "pretrained", str(model), "rank", "2"]
    simulate(place, "words", *texts, *tuned, "--course.rounds", "1", data="texts.csv")
    assert "p2pfl evaluate measures it" in refused(capsys, "predict", "runs/words", "texts.csv")
    assert evaluated(capsys, "words", "--data", "texts.csv")["loss"] > 0


def test_a_stored_window_beyond_the_places_of_the_model_is_refused(
    place: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Earlier releases trained with such a window, if all texts were shorter."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    model = save_tokenizer(place / "roberta")

    def save(places: int) -> None:
        config = transformers.RobertaConfig(vocab_size=20, max_position_embeddings=places, **sizes)
        transformers.RobertaModel(config).save_pretrained(model)

    (place / "said.csv").write_text("text,mood\n" + "to be,glad\nnot to be,sad\n" * 12)
    texts = ["--data.text", "text", "--data.label", "mood", "--data.tokenizer", str(model), "--data.window", "8"]
    tuned = ["--model.name", "text-classifier", "--model.parameters", "pretrained", str(model), "rank", "2"]
    save(places=10)
    simulate(place, "moods", *texts, *tuned, "--course.rounds", "1", data="said.csv")
    save(places=8)
    assert "data.window is 8" in refused(capsys, "predict", "runs/moods", "said.csv")
