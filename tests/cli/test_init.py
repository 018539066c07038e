"""`p2pfl init` writes a course file that runs as it is."""

import json
import math
import re
import tomllib
from dataclasses import replace
from operator import attrgetter
from pathlib import Path

import pandas as pd
import pytest
from sklearn.datasets import load_diabetes
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import log_loss

from p2pfl import load_run
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.sim.network import NetworkSpec
from tests.manual import ways_in
from tests.sweeps import full

pytestmark = pytest.mark.slow
PEOPLE = "Age;Outcome;Weight\n" + "".join(f"{20 + n};{'ill' if n % 3 else 'well'};{60 + n % 7},5\n" for n in range(40))
HOUSES = "rooms,price\n" + "".join(f"{1 + n % 5},{100_000 + 1_037 * n}\n" for n in range(60))


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_a_course_for_a_table_runs(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "people.csv").write_text(PEOPLE)
    assert main(["init", "--data", "people.csv"]) == 0
    said = capsys.readouterr().out
    assert "p2pfl simulate course.toml" in said and "p2pfl join INVITATION --data people.csv" in said
    config = load_config("course.toml")
    assert (config.data.label, config.data.task, config.partition.scheme) == ("Outcome", "classification", "own")
    assert main(["simulate", "course.toml", "--course.rounds", "1"]) == 0


def test_numbers_are_predicted_by_a_regression(here: Path) -> None:
    (here / "houses.csv").write_text(HOUSES)
    assert main(["init", "of houses", "--data", "houses.csv"]) == 0
    config = load_config("of houses/course.toml")
    assert (config.data.label, config.data.task, config.data.source) == ("price", "regression", "../houses.csv")


def test_a_plain_text_gets_a_language_model(here: Path) -> None:
    (here / "a.txt").write_text("To be, or not to be, that is the question.\n" * 300)
    assert main(["init", "--data", "a.txt", "--data.task", "language"]) == 0
    assert prepare(load_config(here / "course.toml")).config.data.is_plain_text


def test_trees_are_recommended_only_for_a_table_that_gets_a_network(here, capsys):
    (here / "people.csv").write_text(PEOPLE)
    for folder, arguments in {
        "a": ["--data", "people.csv"],
        "b": [],
        "c": ["--data", "people.csv", "--algorithm", "dpsgd"],
    }.items():
        assert main(["init", folder, *arguments]) == 0
        assert ("--algorithm boost" in capsys.readouterr().out) == (folder == "a")


def test_a_method_without_a_label_gets_all_columns_and_no_training_settings(here):
    (here / "houses.csv").write_text(HOUSES)
    assert main(["init", "--data", "houses.csv", "--algorithm", "kmeans"]) == 0
    assert not {"[train]", "[metrics]", "label", "rounds"} & set((here / "course.toml").read_text().split())
    assert main(["simulate", "course.toml"]) == 0


def test_two_sites_are_told_that_their_sums_have_no_masks(here, capsys):
    (here / "houses.csv").write_text(HOUSES)
    assert main(["init", "--data", "houses.csv", "--algorithm", "kmeans", "--nodes", "2"]) == 0
    assert 'note: course.privacy = "plain"' in capsys.readouterr().out


@pytest.mark.pairings("digits-more3-fedavg-secagg+consistency")
@pytest.mark.parametrize(
    ("more", "name", "privacy"),
    [
        ([], "fedavg", "secagg+consistency"),
        (["--open"], "fedavg", "secagg+consistency"),
        (["--open", "--endless"], "fedavg", "secagg+consistency"),
        (["--epsilon", "3"], "fedavg", "secagg+consistency"),
        (["--algorithm", "fedavgm"], "fedavgm", "secagg+consistency"),
        (["--algorithm", "scaffold"], "scaffold", "secagg+consistency"),
        (["--algorithm", "ditto"], "ditto", "secagg+consistency"),
        (["--nodes", "2"], "fedavg", "plain"),
    ],
)
@pytest.mark.parametrize("data", [[], ["--data", "people.csv"]], ids=["digits", "table"])
def test_peers_elect_their_server_and_all_train(here, capsys, data, more, name, privacy):
    (here / "people.csv").write_text(PEOPLE + PEOPLE.partition("\n")[2].replace(",5", ",25") * 3)
    assert main(["init", "--peers", *data, *more]) == 0
    config = load_config("course.toml")
    course = config.course
    assert (course.name, course.coordinator, course.server_trains, course.privacy) == (name, "elect", True, privacy)
    assert ("no masked sums" in capsys.readouterr().out) == (privacy == "plain")
    assert config.metrics.pooled == (bool(data) and not {"--epsilon", "--endless"} & set(more))
    assert (config.topology.open and config.topology.least) == 3 * ("--open" in more)
    assert main(["simulate", "course.toml", "--course.no-endless", "--course.rounds", "2"]) == 0


@pytest.mark.parametrize("peers", [[], ["--peers"]])
def test_peers_of_a_method_on_tables_are_told_that_sums_wait_for_all(here, capsys, peers):
    (here / "people.csv").write_text(PEOPLE + PEOPLE.partition("\n")[2].replace(",5", ",25") * 3)
    assert main(["init", "--algorithm", "statistics", "--data", "people.csv", *peers]) == 0
    assert ("exact sums wait for every site" in capsys.readouterr().out) == bool(peers)


def test_a_gossip_algorithm_stays_gossip_among_peers(here):
    assert main(["init", "a", "--peers", "--algorithm", "dpsgd"]) == main(["init", "b", "--algorithm", "dpsgd"]) == 0
    assert (here / "a/course.toml").read_text() == (here / "b/course.toml").read_text()


def test_without_data_the_course_is_about_digits(here: Path) -> None:
    assert main(["init", "--algorithm", "dpsgd", "--nodes", "5"]) == 0
    config = load_config("course.toml")
    assert (config.course.name, config.topology.n, config.data.source) == ("dpsgd", 5, "digits")


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (["--data", "none.csv"], "--data is none.csv, which does not exist"),
        (["--algorithm", "vertical-boost"], "docs/how-to/vertical.md"),
        (["--algorithm", "boost"], "--data"),
        (["--algorithm", "fedagv"], "did you mean fedavg?"),
        (["--peers", "--algorithm", "fedbuff"], "course.coordinator"),
        (["--label", "x"], "--label is for a table of yours"),
        (["new", "--algorithm", "./mine.py:MINE"], "a file beside the course; run p2pfl init in its folder"),
        (["old"], "old/course.toml exists already"),
        (["--course.round", "3"], "did you mean --course.rounds"),
        (["--course.mu", "3"], "--course.mu"),
        (["--train.lr", "fast"], "--train.lr"),
        (["--course.rounds", "0"], "course.rounds"),
        (["--nodes", "4", "--topology.n", "5"], "--topology.n"),
        (["--peers", "--course.diagnose"], "course.diagnose"),  # and not a course without masks
        (["--policy", "--train.lr", "1"], "--policy"),
    ],
)
def test_a_mistake_writes_nothing(
    arguments: list[str], sentence: str, here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "old").mkdir()
    (here / "old" / "course.toml").write_text("mine")
    assert main(["init", *arguments]) == 2
    assert sentence in capsys.readouterr().err
    assert not (here / "course.toml").exists()
    assert (here / "old" / "course.toml").read_text() == "mine"


@pytest.mark.smoke
def test_a_course_for_a_function_that_loads_data(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "load.py").write_text("import numpy as np\ndef rows(): return np.eye(40), np.arange(40) % 2\n")
    assert main(["init", "course", "--data", "./load.py:rows"]) == 0
    assert "p2pfl join INVITATION --data load.py:rows" in capsys.readouterr().out
    assert load_config("course/course.toml").data.source == "../load.py:rows"
    assert main(["init", "other", "--data", "load.py:columns"]) == 2
    assert "has no class or function 'columns'" in capsys.readouterr().err


def messy(file: Path, rows: int = 120) -> None:
    """A table with everything that a model cannot take as it is."""
    header = "customerID,visit,Unnamed: 0,store_id,kids,level,notes,nothing,region,weight,price"
    lines = [
        f"C-{n * 7919},2024-{1 + n % 12:02}-{13 + n % 15},{n},{n % 4},{('0', '1', '2', '3+')[n % 4]},"
        f"{'refused' if n % 30 == 0 else 5 + n * 0.37},called us on day {n % 50} again,,north,"
        f"{'' if n == 7 else 60 + n % 31},{'' if n == 9 else 100_000 + 900 * (n % 31) + n}"
        for n in range(rows)
    ]
    file.write_text("\n".join((header, *lines)))


def test_each_decision_about_a_messy_table_is_written_with_its_reason(here: Path) -> None:
    messy(here / "t.csv")
    assert main(["init", "--data", "t.csv"]) == 0
    config = load_config("course.toml")
    data = config.data
    assert set(data.drop) == {"customerID", "Unnamed: 0", "store_id", "notes", "nothing"}
    assert (data.label, data.task, data.missing, set(data.categories)) == (
        "price",
        "regression",
        "fill",
        {"kids"},
    )
    assert "refused" in data.missing_values and config.course.server_trains
    lines = (here / "course.toml").read_text().splitlines()
    for name in ("label", "task", "drop", "missing", "categories", "missing_values", "lr", "rounds"):
        [place] = [place for place, line in enumerate(lines) if line.startswith(f"{name} = ")]
        assert lines[place - 1].startswith("# ")
    setup = prepare(config)
    assert {"visit", "region=north", "kids=3+"} <= set(setup.dataset.features)  # other sites may have other regions
    rows = [set(shard.indices.tolist()) for shard in setup.shards.values()]
    assert len(rows) == 3 and sum(map(len, rows)) == len(set().union(*rows)) == len(setup.dataset.train_indices)


@pytest.mark.smoke
def test_options_of_the_data_win_and_files_stand_for_sites(here: Path) -> None:
    for name, rows in (("a", 100), ("b", 150)):
        messy(here / f"{name}.csv", rows)
    given = ["--data.drop", "weight", "--data.missing", "drop", "--data.test-share", "0.5", "--label", "PRICE"]
    assert main(["init", "--data", "a.csv", "b.csv", "new", *given]) == 0
    data = load_config("new/course.toml").data
    assert (data.drop[0], data.missing, data.test_share, data.files) == (
        "weight",
        "drop",
        0.5,
        ("../a.csv", "../b.csv"),
    )
    assert "customerID" in data.drop and load_config("new/course.toml").topology.n == 2


def test_a_name_of_a_column_cannot_leave_its_comment(here: Path) -> None:
    (here / "t.csv").write_text('"x\nrounds = 1_id",a,y\n' + "".join(f"p{n},{n % 5},{n % 2}\n" for n in range(40)))
    assert main(["init", "--data", "t.csv"]) == 0
    assert load_config("course.toml").data.drop == ("x\nrounds = 1_id",)


@pytest.mark.parametrize("algorithm", ["dpsgd", "scaffold", "fedbuff", "ditto", "fedopt"])
def test_settings_that_an_algorithm_refuses_are_left_out(here: Path, algorithm: str) -> None:
    messy(here / "t.csv")
    assert main(["init", "--data", "t.csv", "--algorithm", algorithm]) == 0
    assert prepare(load_config("course.toml")).dataset.label_scale is not None


def test_row_numbers_without_a_name_and_short_ids_are_dropped(here: Path) -> None:
    (here / "t.csv").write_text('"",PID,a,y\n' + "".join(f"{n},{n * 37},{n % 5},{n // 30}\n" for n in range(60)))
    assert main(["init", "--data", "t.csv"]) == 0
    assert prepare(load_config("course.toml")).dataset.features == ("a",)


@pytest.mark.parametrize("algorithm", ["fedavg", "dpsgd"])
def test_an_endless_course_runs_with_the_printed_command(
    algorithm: str, here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (here / "people.csv").write_text(PEOPLE)
    assert main(["init", "--data", "people.csv", "--algorithm", algorithm, "--open", "--endless"]) == 0
    assert prepare(load_config("course.toml")).is_endless
    assert load_config("course.toml").course.round_seconds == 5
    command = next(line for line in capsys.readouterr().out.splitlines() if "p2pfl simulate" in line)
    assert main([*command.partition("#")[0].split()[1:-1], "1"]) == 0


@pytest.mark.parametrize(("algorithm", "has_server"), [("fedavg", True), ("dpsgd", False)])
def test_an_open_course_gets_what_suits_it(algorithm: str, has_server: bool, here: Path) -> None:
    (here / "people.csv").write_text(PEOPLE)
    assert main(["init", "--data", "people.csv", "--algorithm", algorithm, "--open"]) == 0
    text = (here / "course.toml").read_text()
    assert load_config("course.toml").metrics.pooled is has_server
    assert "course.endless" in text and ("# managers = " in text) is not has_server


@pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
def test_epsilon_writes_a_private_course_that_learns(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    heart = Path(__file__).parents[1] / "published" / "heart.csv"
    assert main(["init", "--data", str(heart), "--label", "ill", "--data.drop", "test", "--epsilon", "3"]) == 0
    assert "data.ranges, data.labels" in capsys.readouterr().out
    config = load_config("course.toml")
    assert (config.privacy.unit, config.privacy.epsilon, config.data.ranges["age"]) == ("example", 3, (34, 72))
    assert config.course.server_trains
    assert main(["simulate", "course.toml", "--privacy.deterministic-noise"]) == 0
    assert "WARNING: the noise" not in capsys.readouterr().out
    (report,) = (json.loads(path.read_text()) for path in here.glob("runs/*/report.json"))
    assert 2.98 < report["privacy"]["epsilon"] <= 3
    assert report["privacy"]["public"] == ["data.ranges", "data.labels"]
    assert report["metrics"]["accuracy"] > 0.72


def test_epsilon_lists_no_rare_value_and_keeps_what_the_user_gives(here: Path, capsys) -> None:
    rows = (
        f"{20 + n % 30},{'Oslo' if n else 'Utsira'},k{n % 8},{n % 7 or ''},{100_000 + 1_037 * n}\n" for n in range(60)
    )
    (here / "houses.csv").write_text("age,town,kind,rooms,price\n" + "".join(rows))
    assert main(["init", "--data", "houses.csv", "--data.ranges", "age", "0", "100", "--epsilon", "0.01"]) == 0
    assert "drown" in capsys.readouterr().out
    data = load_config("course.toml").data
    assert (data.categories, data.drop, data.labels) == ({"town": ("Oslo",)}, ("kind",), ())
    assert (data.ranges["age"], set(data.ranges)) == ((0, 100), {"age", "rooms", "price"})
    assert "Utsira" not in (here / "course.toml").read_text()


@pytest.mark.parametrize("arguments", [["0"], ["nan"], ["3", "--algorithm", "forest", "--data", "people.csv"]])
def test_epsilon_that_cannot_work_is_refused(arguments: list[str], here: Path, capsys) -> None:
    (here / "people.csv").write_text(PEOPLE)
    assert main(["init", "--epsilon", *arguments]) == 2
    assert "--epsilon" in capsys.readouterr().err
    assert not (here / "course.toml").exists()


@pytest.mark.smoke
def test_epsilon_keeps_the_column_of_persons(here: Path) -> None:
    (here / "visits.csv").write_text(
        "patient_id,age,label\n" + "".join(f"p{n // 2},{n % 50},{n % 3 > 0}\n" for n in range(200))
    )
    assert main(["init", "--data", "visits.csv", "--data.person", "patient_id", "--epsilon", "3"]) == 0
    config = load_config("course.toml")
    assert (config.data.person, config.data.drop, config.data.categories) == ("patient_id", (), {})
    config = replace(config, partition=replace(config.partition, consistent=True))
    assert sum(shard.units for shard in prepare(config).shards.values()) <= 100  # nobody is at two sites


@pytest.mark.parametrize(
    ("rows_each", "more", "person"),
    [
        (4, [], "patient_id"),
        (4, ["--data.drop", "patient_id"], "patient_id"),
        (1, [], ""),
        (4, ["--data.person", ""], ""),
    ],
)
def test_epsilon_covers_persons_if_an_id_repeats(
    rows_each: int, more: list[str], person: str, here: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = (f"{1000 + n // rows_each},{n % 50},{n % 3 > 0}\n" for n in range(200))
    (here / "visits.csv").write_text("patient_id,age,label\n" + "".join(rows))
    assert main(["init", "--data", "visits.csv", "--epsilon", "3", *more]) == 0
    assert ('note: data.person = "patient_id"' in capsys.readouterr().out) == bool(person)
    assert ("set data.person" in (here / "course.toml").read_text()) != bool(person)
    config = load_config("course.toml")
    assert (config.data.person, prepare(config).dataset.features) == (person, ("age",))


def visits(file: Path, persons: int, rows_each: int) -> None:
    """Each person has a card and a name, and the id is the last column."""
    lines = (
        f"{n % 3},{80_000_000 + 7 * who},Dr {who},{60 + n * 7 % 31},{n * 13 % 101 / 2},{7310500 + who}\n"
        for n, who in enumerate([*range(persons)] * rows_each)
    )
    file.write_text("hospital_id,card,called,pulse,score,PatientID\n" + "".join(lines))


@pytest.mark.parametrize("algorithm", ["fedavg", "glm"])
def test_twelve_patients_are_persons_and_no_id_is_a_feature(algorithm: str, here: Path, capsys) -> None:
    visits(here / "t.csv", 12, 15)
    assert main(["init", "--data", "t.csv", "--algorithm", algorithm]) == 0
    assert ("data.files" in capsys.readouterr().out) == (algorithm == "glm")  # too few for three simulated sites
    setup = prepare(load_config("course.toml"), 1)
    assert (setup.config.data.person, setup.config.data.label) == ("PatientID", "score")
    assert (setup.dataset.features or tuple(setup.tables[1].columns)[:-1]) == ("pulse",)


def test_each_update_has_rows_of_ten_persons_however_many_each_has(here: Path) -> None:
    visits(here / "t.csv", 20, 140)
    assert main(["init", "--data", "t.csv"]) == 0
    train = load_config("course.toml").train
    assert 9 * 140 < train.steps * train.batch_size < 20 * 140


@pytest.mark.smoke
def test_trees_get_a_size_and_a_sentence_on_single_rows(here: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (here / "people.csv").write_text(PEOPLE)
    (here / "one.csv").write_text(PEOPLE.replace("well", "ill"))
    for folder, file, algorithm in (("a", "people.csv", "forest"), ("b", "one.csv", "boost")):
        assert main(["init", folder, "--data", file, "--algorithm", algorithm]) == 0
        course = load_config(f"{folder}/course.toml").course
        assert (course.depth, course.bins, course.holdout) == (3, 16, 0.3)
        (note,) = (line for line in capsys.readouterr().out.splitlines() if "single rows" in line)
        assert "--epsilon" in note


@pytest.mark.parametrize(
    ("algorithm", "more", "mode"),
    [
        ("boost", ["--label", "ill"], "ddp"),
        ("statistics", ["--peers", "--label", "ill"], "ddp"),
        ("kaplan-meier", ["--label", "ill", "--time", "days", "--nodes", "2"], "ldp"),
        ("kmeans", ["--peers", "--nodes", "2"], "ldp"),
        ("glm", ["--label", "kids", "--peers"], "ddp"),
    ],
)
def test_methods_on_tables_run_with_an_epsilon(algorithm: str, more: list[str], mode: str, here: Path, capsys) -> None:
    rows = (f"{n % 900 if n else 31_337},{n % 4},{'ab'[n % 2] if n else 'Utsira'},{n % 3 // 2}\n" for n in range(6000))
    (here / "t.csv").write_text("days,kids,town,ill\n" + "".join(rows))
    assert main(["init", "--data", "t.csv", "--algorithm", algorithm, "--epsilon", "1", *more]) == 0
    assert "single rows" not in capsys.readouterr().out
    config = load_config("course.toml")
    assert (config.privacy.mode, config.topology.family == "full") == (mode, "--peers" in more)
    flags = {"ill": ("0", "1")} if algorithm == "statistics" else {}
    assert (config.data.ranges["days"], config.data.categories) == ((0, 900), {"town": ("a", "b"), **flags})
    assert ("ill" in config.data.ranges) != bool(config.data.labels or flags)
    assert main(["simulate", "course.toml", "--course.rounds", "20", "--compare-alone", "never"]) == 0
    (report,) = (json.loads(path.read_text()) for path in here.glob("runs/*/report.json"))
    assert 0.9 < report["privacy"]["epsilon"] <= 1


def test_epsilon_lists_no_rare_text_as_missing(here: Path) -> None:
    rows = (f"{n if n else 'ask Miller'},{n if n % 10 else 'n.d.'},{n % 2}\n" for n in range(0, 3000, 7))
    (here / "t.csv").write_text("dose,level,label\n" + "".join(rows))
    assert main(["init", "--data", "t.csv", "--epsilon", "3"]) == 0
    data = load_config("course.toml").data
    assert (
        data.drop == ("dose",) and "n.d." in data.missing_values and "Miller" not in (here / "course.toml").read_text()
    )


@pytest.mark.parametrize(("every", "epsilon", "warns"), [(20, "0.3", True), (20, "3", False), (2, "0.3", False)])
def test_a_rare_class_drowns_in_less_noise(every: int, epsilon: str, warns: bool, here: Path, capsys) -> None:
    rows = (",".join(str(n % (11 + k)) for k in range(15)) + f",{n % every == 0}\n" for n in range(1500))
    (here / "rare.csv").write_text(",".join(f"x{k}" for k in range(15)) + ",label\n" + "".join(rows))
    assert main(["init", "--data", "rare.csv", "--epsilon", epsilon]) == 0
    assert ("drown" in capsys.readouterr().out) == warns


@pytest.mark.parametrize(("rows", "warned"), [(100, True), (1000, False)])
def test_noisy_statistics_count_flags_and_warn_of_too_few_rows(rows: int, warned: bool, here: Path, capsys) -> None:
    (here / "t.csv").write_text("age,ill\n" + "".join(f"{20 + n % 60},{n % 5 // 4}\n" for n in range(rows)))
    assert main(["init", "--data", "t.csv", "--algorithm", "statistics", "--epsilon", "1"]) == 0
    assert ("drown" in capsys.readouterr().out) == warned
    data = load_config("course.toml").data
    assert (data.categories, [*data.ranges]) == ({"ill": ("0", "1")}, ["age"])


@pytest.mark.parametrize("seed", [0, full(1), full(2)])
def test_the_network_is_as_good_as_a_linear_model_on_a_small_table(seed: int, here: Path) -> None:
    frame = load_diabetes(as_frame=True, scaled=False).frame.sample(frac=1, random_state=seed)
    known, new, files = frame[:240], frame[240:], ["a.csv", "b.csv", "c.csv"]
    for site, file in enumerate(files):
        known[site::3].to_csv(file, index=False)
    new.to_csv("new.csv", index=False)
    assert main(["init", "--data", *files, "--label", "target"]) == 0
    assert main(["simulate", "course.toml", "--run", "a", "--compare-alone", "never"]) == 0
    assert main(["predict", "runs/a", "new.csv", "--to", "found.csv"]) == 0
    linear = LinearRegression().fit(known.drop(columns="target"), known["target"]).predict(new.drop(columns="target"))
    ours, theirs = (math.dist(each, new["target"]) for each in (pd.read_csv("found.csv")["predicted"], linear))
    assert ours < 1.05 * theirs, ours / theirs


def test_an_open_course_among_peers_begins_with_the_nodes_that_were_asked_for(here):
    assert main(["init", "--peers", "--open", "--nodes", "5"]) == 0
    assert load_config("course.toml").topology.least == 5


def test_peers_do_not_learn_a_small_table_by_heart(here):
    x, progress = load_diabetes(as_frame=True, return_X_y=True)
    x, y, files = x / x.std(), (progress > 140).astype(int), ["a.csv", "b.csv", "c.csv"]
    for site, file in enumerate(files):
        x.assign(label=y)[site:240:3].to_csv(file, index=False)
    assert main(["init", "--peers", "--data", *files]) == 0
    assert main(["simulate", "course.toml", "--run", "a", "--compare-alone", "never"]) == 0
    ours = load_run("runs/a")(x[240:]).detach().double().softmax(1).numpy()
    theirs = LogisticRegression().fit(x[:240], y[:240]).predict_proba(x[240:])
    assert log_loss(y[240:], ours) < 1.1 * log_loss(y[240:], theirs)


def test_peers_get_the_command_of_the_readme_and_no_setting_of_a_server(here: Path, capsys) -> None:
    (here / "patients.csv").write_text(PEOPLE + PEOPLE.partition("\n")[2].replace(",5", ",25") * 3)
    init, key, node = ways_in.course_on_hosts()
    assert main(init.split()[1:]) == 0
    said, text = capsys.readouterr().out, (here / "course.toml").read_text()
    assert ways_in.commands(said) == ["p2pfl simulate course.toml", key, node]
    assert tomllib.loads(text)["course"]["coordinator"] == "peers"
    assert not re.search(r"server_|\b(seat|hub|author|founder)", said + text)


@pytest.mark.smoke
def test_the_advice_lists_every_host_and_the_code_that_it_must_allow(here: Path, capsys) -> None:
    (here / "mine.py").write_text(
        "from torch import nn\ndef net(): return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))"
    )
    assert main(["init", "--peers", "--topology.n", "6", "--model.name", "./mine.py:net"]) == 0
    node = ways_in.commands(capsys.readouterr().out)[-1]
    assert node.count(":7700") == 6 and "--code ./mine.py:net" in node


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("more", "settings"),
    [
        ([], {"course.rounds": 7, "train.lr": 0.25, "model.name": "logistic", "course.secagg.bits": 8, "seed": 5}),
        ([], {"train.weight_decay": 0.5, "course.privacy": "plain", "compress.up.values": "float16"}),
        (["--epsilon", "3"], {"course.rounds": 7, "train.lr": 0.25, "privacy.clip": 2.0, "model.name": "mlp"}),
        (["--algo", "fedprox"], {"course.mu": 0.5, "network.latency_ms": 3.0}),
        ([], {"course.name": "boost", "course.depth": 2}),
    ],
)
def test_a_given_setting_wins_and_is_written(here: Path, more: list[str], settings: dict) -> None:
    (here / "houses.csv").write_text(HOUSES + HOUSES.partition("\n")[2].replace("0", "7") * 3)
    typed = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
    assert main(["init", "--peers", "--data", "houses.csv", *more, *typed]) == 0
    config = load_config("course.toml")
    assert {name: attrgetter(name)(config) for name in settings} == settings


def test_given_epochs_are_not_overruled_by_proposed_steps(here: Path) -> None:
    (here / "houses.csv").write_text(HOUSES)
    assert main(["init", "--data", "houses.csv", "--train.epochs", "2", "--world.profile", "phones"]) == 0
    config = load_config("course.toml")
    assert (config.train.epochs, config.train.steps) == (2, 0)
    assert config.network != NetworkSpec()


def test_a_given_path_is_found_from_the_folder_of_the_course(here: Path) -> None:
    (here / "ring.toml").write_text('family = "ring"\nn = 5\n')
    assert main(["init", "new", "--algorithm", "dpsgd", "--topology.file", "ring.toml"]) == 0
    assert load_config("new/course.toml").shape.seats == 5
