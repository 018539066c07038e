"""`data.source = "hf:..."`, on local folders that are laid out as repositories of the hub are."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import polars as pl
import pytest
import torch

from p2pfl.cli.simulate import simulate_command
from p2pfl.course.build import prepare
from p2pfl.course.config import Config, course_hash, from_mapping
from p2pfl.course.hosting.course_text import draft_of
from p2pfl.course.hosting.own_files import with_own_files
from p2pfl.course.permission import host_part
from p2pfl.course.references import NeedsPermission
from p2pfl.course.trained_models.run_setup import prepared_again
from p2pfl.course.trained_models.trained_model import open_run
from p2pfl.data.arrays.saved import load_from_hub
from p2pfl.data.expected_schema import ExpectedSchema, kind_of
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, names_function
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.results.inference.new_examples import labelled_examples, new_examples
from p2pfl.rounds.server.settings import FedAvgSettings
from tests.course.hosting import kit

pytestmark = pytest.mark.slow
SOURCE = "hf:lab/set"


@pytest.fixture
def datasets(tmp_path, monkeypatch):
    library = pytest.importorskip("datasets")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(library.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(library.config, "HF_HUB_OFFLINE", True)
    (tmp_path / "lab/set/data").mkdir(parents=True)
    return library


def test_images_come_with_their_writers_and_classes(datasets):
    from PIL import Image

    pixels = np.random.default_rng(0).integers(256, size=(30, 28, 28), dtype=np.uint8)
    columns = {"writer_id": [*"xyz"] * 10, "hsf_id": [0] * 30, "character": [0, 1] * 15}
    rows = datasets.Dataset.from_dict({"image": [*map(Image.fromarray, pixels)], **columns})
    rows = rows.cast_column("character", datasets.ClassLabel(names=["b", "a"]))
    rows.to_parquet("lab/set/data/train-00000-of-00001.parquet")
    spec = DataSpec(SOURCE, label="character", group="writer_id")
    with pytest.raises(ConfigError, match=r"hsf_id.*data\.drop"):
        load_dataset(spec)
    found = load_dataset(replace(spec, drop=("hsf_id",)))
    np.testing.assert_allclose(found.x[:, 0], pixels / 255, atol=1e-6)
    assert [found.classes[each] for each in found.y] == [*"ba"] * 15
    assert [found.group_names[each] for each in found.groups] == columns["writer_id"]


@pytest.mark.parametrize("ending", ["csv", "jsonl"])
def test_a_subset_is_chosen_by_name(datasets, tmp_path, ending):
    subsets = "".join(f"- config_name: s{at}\n  data_files: data/{at}.{ending}\n" for at in (1, 2))
    (tmp_path / "lab/set/README.md").write_text(f"---\nconfigs:\n{subsets}---\n")
    for at in (1, 2):
        rows = datasets.Dataset.from_dict({"x": np.arange(10.0) * at, "label": [0, 1] * 5})
        (rows.to_csv if ending == "csv" else rows.to_json)(f"lab/set/data/{at}.{ending}")
    assert load_dataset(DataSpec(f"{SOURCE}:s2")).x.flatten().tolist() == [*range(0, 20, 2)]
    with pytest.raises(ConfigError, match=r"data\.source.*s1.*SUBSET"):
        load_dataset(DataSpec(SOURCE))


def test_a_test_split_without_labels_gives_way_to_validation(datasets):
    for split, labels in {"train": [0, 1] * 3, "validation": [1, 1, 0], "test": [-1] * 4}.items():
        rows = datasets.Dataset.from_dict({"x": np.arange(len(labels)), "label": labels})
        rows.cast_column("label", datasets.ClassLabel(names=["a", "b"])).to_parquet(f"lab/set/data/{split}.parquet")
    found = load_dataset(DataSpec(SOURCE))
    assert found.y[found.test_indices].tolist() == [1, 1, 0]
    assert "without labels" in " ".join(found.notes)


def test_a_library_that_runs_scripts_is_refused(datasets, monkeypatch):
    monkeypatch.setattr(datasets, "__version__", "3.6.0")
    with pytest.raises(MissingPackage, match=">=4"):
        load_dataset(DataSpec(SOURCE))


def test_a_host_must_allow_the_download():
    course = Config(FedAvgSettings(), data=DataSpec(SOURCE))
    assert SOURCE in repr(draft_of(course, "hub", "run"))
    assert course_hash(course) != course_hash(replace(course, data=DataSpec("hf:lab/other")))
    with pytest.raises(NeedsPermission, match=f"--code .*{SOURCE}"):
        host_part(course, None, "", ["hf:lab/other"])
    assert host_part(course, None, "", [SOURCE]).data.source == SOURCE
    assert names_function("hf:load") and not names_function("hf:lab/x.py:load")


def write(folder, ending="csv", **splits):
    """Write the splits of a data set, and return its source."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    for name, rows in splits.items():
        frame, file = pl.DataFrame(rows), f"{folder}/{name}.{ending}"
        {"csv": frame.write_csv, "jsonl": frame.write_ndjson, "parquet": frame.write_parquet}[ending](file)
    return f"hf:./{folder}"


def patients(seed=0, count=40):
    a, b = np.random.default_rng(seed).normal(size=(2, count)).round(3)
    return pl.DataFrame({"a": a, "b": b, "ward": [*"xy"] * (count // 2), "label": np.where(a > b, "ill", "well")})


def assert_same(found, oracle):
    for name in ("features", "classes", "group_names"):
        assert getattr(found, name) == getattr(oracle, name)
    assert torch.equal(found.x, oracle.x) and torch.equal(found.y, oracle.y)


@pytest.mark.parametrize("ending", ["csv", "jsonl", "parquet"])
def test_splits_are_read_as_their_rows_in_a_csv_file(datasets, ending):
    rows = patients().with_columns(site=pl.Series([2.0**30, 2.0**30 + 1] * 20))
    rows.write_csv("all.csv")
    source = write("set", ending, train_1=rows[:10], train_2=rows[10:30, ::-1], test=rows[30:, ::-1])
    found = load_dataset(DataSpec(source, group="site"))
    assert_same(found, load_dataset(DataSpec("all.csv", group="site")))
    assert len(found.group_names) == 2
    assert found.test_indices.tolist() == [*range(30, 40)]


def test_files_of_a_folder_may_be_written_as_any_table(datasets):
    rows = patients()
    rows.write_csv("all.csv")
    source = write("set", test=rows[30:].rename({"a": "A"}))
    Path("set/train.csv").write_text("Patients\n" + rows[:30].write_csv(separator=";"))
    Path("set/more.csv").write_text("a\n1\n")
    found = load_dataset(DataSpec(source, drop=("absent",)))
    assert_same(found, load_dataset(DataSpec("all.csv")))
    assert len(found.train) == 30
    assert all(name in " ".join(found.notes) for name in ("more.csv", "absent"))


def test_the_options_of_a_readme_hold(datasets):
    source = write("set", train=patients())
    Path("set/README.md").write_text("---\nconfigs:\n- config_name: a\n  data_files: train.csv\n  nrows: 20\n---\n")
    assert len(load_dataset(DataSpec(source)).x) == 20


def test_a_header_may_have_numbers(datasets):
    source = write("set", train=patients().rename({"a": "400", "b": "410"}))
    assert load_dataset(DataSpec(source)).features[:2] == ("400", "410")


def test_mistakes_in_a_folder_are_named(datasets):
    with pytest.raises(ConfigError, match=r"only one of .*test\.csv has the columns 'b'"):
        load_dataset(DataSpec(write("set", train=patients(), test=patients().drop("b"))))
    with pytest.raises(ConfigError, match="no rows in its split train"):
        load_dataset(DataSpec(write("set", train=patients()[:0], test=patients())))
    with pytest.raises(ConfigError, match="there is no folder"):
        load_dataset(DataSpec("hf:./absent"))


@pytest.mark.parametrize("ending", ["csv", "jsonl", "parquet"])
@pytest.mark.parametrize(
    ("labels", "mark", "task"),
    [
        ([0, 1], -1, "classification"),
        (["no", "yes"], "", "classification"),
        (["no", "yes"], "-1", "classification"),
        ([0, 1], None, "classification"),
        ([0.5, -1.0], -1.0, "regression"),
    ],
)
def test_labels_are_hidden_in_any_type(datasets, ending, labels, mark, task):
    rows = pl.DataFrame({"x": np.arange(10.0), "label": labels * 5})
    hidden = rows.with_columns(label=pl.lit(mark, rows["label"].dtype))
    found = load_dataset(DataSpec(write("set", ending, train=rows, validation=rows[:4], test=hidden), task=task))
    assert (len(found.train), len(found.test)) == (10, 4)
    assert "'test without labels'" in " ".join(found.notes)


def test_minus_one_is_a_class_if_the_training_has_it(datasets):
    rows = {"x": np.arange(10.0), "label": [-1, 1] * 5}
    assert len(load_dataset(DataSpec(write("set", train=rows, test={"x": [1.0] * 3, "label": [-1] * 3}))).test) == 3


def test_classes_keep_their_names_and_single_hidden_labels_are_missing(datasets):
    rows = datasets.Dataset.from_dict({"x": np.arange(12.0), "label": [0, 2, -1] * 4})
    rows.cast_column("label", datasets.ClassLabel(names=[*"cba"])).to_parquet("lab/set/train.parquet")
    with pytest.raises(ConfigError, match=r"line 3, column 'label'.*data\.missing"):
        load_dataset(DataSpec(SOURCE))
    found = load_dataset(DataSpec(SOURCE, missing="drop"))
    assert (found.classes, found.y.tolist()) == ((*"cba",), [0, 2] * 4)


@pytest.mark.parametrize("ending", ["csv", "parquet"])
def test_data_labels_names_numbered_classes(datasets, ending):
    numbered = write("numbered", ending, train={"x": np.arange(10.0), "label": [1, 0] * 5})
    found = load_dataset(DataSpec(numbered, labels=("well", "ill")))
    assert (found.classes, found.y.tolist()) == (("well", "ill"), [1, 0] * 5)


def test_arrays_keep_large_ids_and_skip_hidden_labels(datasets):
    rows = pl.DataFrame({"x": [[1.0, 2.0]] * 10, "site": [2.0**30, 2.0**30 + 1] * 5, "label": [0, 1] * 5})
    source = write("set", "jsonl", train=rows, validation=rows[:4], test=rows.with_columns(label=-1))
    found = load_dataset(DataSpec(source, group="site"))
    assert (len(found.group_names), len(found.test), found.input_shape) == (2, 4, (2,))


def test_texts_keep_their_splits(datasets, monkeypatch):
    lengths = lambda _, texts, window: torch.tensor([[len(text)] for text in texts])  # noqa: E731
    monkeypatch.setattr("p2pfl.data.arrays.from_arrays.token_rows", lengths)
    monkeypatch.setattr("p2pfl.data.arrays.from_arrays.cut_notes", lambda *_: ())
    source = write("set", train={"t": ["a", "bb"], "label": [0, 1]}, test={"label": [1], "t": ["ccc"]})
    found = load_dataset(DataSpec(source, text="t", tokenizer="any"))
    assert (found.x[found.test_indices].tolist(), found.y.tolist()) == ([[3]], [0, 1, 1])


def test_a_folder_is_each_hosts_own(datasets):
    def scheme(source):
        return with_own_files(Config(FedAvgSettings(), data=DataSpec(source))).partition.scheme

    sources = ("hf:./mine", "hf:/data/mine:subset", SOURCE, "hf:lab/on-the-hub")
    assert [*map(scheme, sources)] == ["own", "own", "own", "iid"]


def simulated(name, source, scheme="own"):
    Path("course.toml").write_text('course = {name = "fedavg", rounds = 1}\ntopology.n = 3\n')
    assert simulate_command(["course.toml", "--data.source", source, "--partition.scheme", scheme, "--runs", name]) == 0
    [file] = Path(name).glob("*/course.json")
    return open_run(file.parent, [source])


def test_sites_with_columns_in_another_order_train_and_predict_as_with_csv_files(datasets):
    write("site1", train=patients(1))
    write("site2", train=patients(2)[:, ::-1])
    new = write("new", train=patients(3).drop("label")[:, ::-1])
    hub, csv = simulated("hub", "hf:./site{seat}"), simulated("csv", "site{seat}/train.csv")
    assert hub.kind == csv.kind
    assert torch.equal(new_examples(new, hub).x, new_examples("new/train.csv", csv).x)
    assert_same(labelled_examples("hf:./site2", hub)[0], labelled_examples("site2/train.csv", csv)[0])


def test_a_run_without_names_of_features_reads_its_table_as_before(datasets, monkeypatch):
    source = write("set", train=patients().with_columns(ward=pl.col("ward") == "x"))  # a table makes two features of it
    with monkeypatch.context() as patch:
        patch.setattr("p2pfl.data.table_readers.hub.open_hub", load_from_hub)
        trained = simulated("run", source, "iid")
    assert new_examples(source, trained).x.shape == (40, 3)
    assert prepared_again(trained.folder, trained.config).dataset.input_shape == (3,)
    like = ExpectedSchema(trained.kind, "the hub")
    assert prepare(trained.config, 1, like).dataset.input_shape == (3,)


def numbered(folder, *files):
    """Write files with 10, 8, 6 and 4 rows, whose x is the place of their file. Returns the source."""
    for place, name in enumerate(files):
        path = Path(folder, name)
        rows = pl.DataFrame({"label": [0, 1] * (5 - place)}).with_columns(x=pl.lit(float(place)))
        write(path.parent, path.suffix[1:], **{path.stem: rows.with_columns(y=pl.int_range(pl.len()) / 10)})
    return f"hf:./{folder}"


def files_of_parts(source):
    found = load_dataset(DataSpec(source))
    return [found.x[rows, 0].int().tolist() for rows in (found.train_indices, found.test_indices)]


@pytest.mark.parametrize(
    "files",
    [
        ("Train.csv", "Test.csv"),
        ("TRAIN.parquet", "TEST.parquet", "Validation.parquet"),
        ("train.jsonl", "Validation.jsonl"),
        ("Training [1].csv", "test.csv"),
        ("heartTrain.csv", "heart_testset.csv"),
        ("Train/test_1.csv", "Test Data/a.csv", "Train/.old/a.csv"),
        ("train/a.parquet", "test.parquet"),
        ("train_test/train.csv", "train_test/test.csv"),
        ("data/Train-00000-of-00001.parquet", "data/Test-00000-of-00001.parquet"),
        ("train.csv", "test.csv", "Train (old).csv"),
    ],
    ids=" ".join,
)
def test_a_folder_is_split_by_its_names(datasets, files):
    assert files_of_parts(numbered("set", *files)) == [[0] * 10, [1] * 8]


@pytest.mark.parametrize("folder", ["csv", "json", "parquet", "text"])
def test_a_folder_may_have_the_name_of_a_format(datasets, folder):
    numbered("withdrawn", "train.csv", "test.csv")
    assert files_of_parts(numbered(folder, "train.csv", "test.csv")) == [[0] * 10, [1] * 8]


@pytest.mark.parametrize(
    "files", [("Test.csv",), ("a.csv", "Blood Test.csv"), ("Train/a.csv", "Car/a.csv"), ("Valid/a.csv", "Not/a.csv")]
)
def test_a_single_name_makes_no_splits(datasets, files):
    train, test = files_of_parts(numbered("set", *files))
    assert {*train} == {*range(len(files))} and len(train + test) == (10, 18)[len(files) - 1]


@pytest.mark.parametrize("files", [("all.csv", "Test.csv"), ("Train.parquet", "Test.parquet", "more.parquet")])
def test_a_file_with_an_unclear_split_is_refused(datasets, files):
    with pytest.raises(ConfigError, match=rf"^data\.source: .*'{files[-1]}'.*data_files"):
        load_dataset(DataSpec(numbered("set", *files)))


def test_a_readme_keeps_its_files_subsets_and_classes(datasets):
    source = numbered("set", "one/Train.csv", "one/Test.csv", "two/Train.csv")
    card = Path("set/README.md")
    card.write_text("---\nconfigs:\n- config_name: a\n  data_files: one/*.csv\n---\n")
    assert {*files_of_parts(source)[0]} == {0, 1}
    kinds = "{name: label, dtype: {class_label: {names: [b, a]}}}, {name: x, dtype: float64}, {name: y, dtype: float64}"
    subsets = "configs: [{config_name: a, data_dir: one}, {config_name: b, data_dir: two}]"
    card.write_text(f"---\n{subsets}\ndataset_info: [{{config_name: a, features: [{kinds}]}}]\n---\n")
    assert files_of_parts(f"{source}:a") == [[0] * 10, [1] * 8]
    assert load_dataset(DataSpec(f"{source}:a")).classes == ("b", "a")


def test_images_are_split_by_their_folders(datasets):
    from PIL import Image

    for at, name in enumerate(["Train/cat/a", "Train/cat/b", "Train/dog/a", "Test/cat/a", "Test/dog/a"]):
        Path("set", name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), at).save(f"set/{name}.png")
    found = load_dataset(DataSpec("hf:./set"))
    assert (found.classes, found.y.tolist(), found.test_indices.tolist()) == (("cat", "dog"), [0, 0, 1, 0, 1], [3, 4])


@pytest.mark.parametrize("source", ["site{seat}", "./load.py:rows"])
def test_columns_of_a_dataset_in_another_order_are_refused(datasets, source):
    def save(folder, *columns):
        rows = patients().rename({"a": "age"}).with_columns(Age="age", years="age").select(*columns, "label")
        datasets.Dataset.from_dict(rows.to_dict(as_series=False)).save_to_disk(folder)

    code = "import datasets\ndef rows(seat):\n    return datasets.load_from_disk(f'site{seat}') if seat else None\n"
    Path("load.py").write_text(code)
    save("site1", "age", "b")
    save("site2", "years", "b")  # another name at the same place means the same
    trained = simulated("run", source)
    assert trained.kind.features == ()  # names of features would change the scale that a user's module gets
    assert len(new_examples("site2", trained).x) == 40
    save("site2", "b", "Age")
    with pytest.raises(ConfigError, match=r"data\.source: seat 2 .*'b'.*select_columns"):
        prepare(trained.config)
    with pytest.raises(ConfigError, match="select_columns"):
        new_examples("site2", trained)


def save_in_both_orders(datasets, rows):
    for name, each in {"saved": rows, "reversed": rows[:, ::-1]}.items():
        datasets.Dataset.from_dict(each.to_dict(as_series=False)).save_to_disk(name)


def test_hosts_compare_the_order_of_columns_and_keep_the_signature(datasets):
    rows = patients().drop("ward")
    rows[:, ::-1].write_csv("reversed.csv")
    save_in_both_orders(datasets, rows)
    course = Config(FedAvgSettings(), data=DataSpec("saved"))
    kind = kind_of(load_dataset(course.data))
    draft = draft_of(course, "hub", "run")
    like = ExpectedSchema(draft.describing(kind).kind, "the hub")
    assert kind_of(like.blank()).column_order == "a\nb"
    for other in ("reversed", "reversed.csv"):
        with pytest.raises(ConfigError, match="select_columns"):
            like.check(load_dataset(DataSpec(other)), "this host")
    former = replace(kind, column_order="")  # as an earlier release reads the course
    assert draft.describing(kind)._content == draft.describing(former)._content
    ExpectedSchema(former, "the hub").check(load_dataset(DataSpec("reversed")), "this host")


async def test_a_joining_site_with_another_order_is_refused(datasets, tmp_path):
    rows = patients().drop("ward").rename({"label": "diagnosis"})
    save_in_both_orders(datasets, rows)
    sites = kit.Sites(tmp_path, kit.course("saved", data={"prepare": "alone"}))
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        assert (await sites.enrol(a, "saved")).setup.dataset.column_order == "a\nb"
        with pytest.raises(ConfigError, match=r"data\.source: this host .*select_columns"):
            await sites.enrol(b, "reversed")


def test_a_node_with_a_source_of_its_own_needs_the_same_order(datasets):
    rows = patients().drop("ward")
    save_in_both_orders(datasets, rows)
    tables = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "data": {"source": "saved"}}
    with pytest.raises(ConfigError, match="order"):
        prepare(from_mapping(tables | {"nodes": {"2": {"data": {"source": "reversed"}}}}))
