"""Patients with several rows are held out whole if the course names them, and get a note if it does not."""

import msgspec
import numpy as np
import polars as pl
import pytest

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import course_hash, from_mapping, stored_course, to_mapping
from p2pfl.tables.sums.method import run_alone
from tests.formats.courses import in_format

pytestmark = pytest.mark.slow
PATIENTS, VISITS = 60, 4
NOTE = "seems to name persons with several rows"


def visits(column="patient_id", patients=PATIENTS):
    ids = np.random.default_rng(0).permutation(np.arange(PATIENTS * VISITS) % patients)
    pulse = np.random.default_rng(1).normal(70, 9, len(ids))
    return pl.DataFrame({column: [f"P{each}" for each in ids], "born": 1900 + ids, "pulse": pulse, "ill": ids % 2})


def setup_of(name, frame, scheme="iid", **data):
    course = {"name": name, "rounds": 2} | ({"privacy": "plain", "holdout": 0.3} if name == "boost" else {})
    tables = {"course": course, "topology": {"n": 3}, "partition": {"scheme": scheme}}
    return prepare(from_mapping({**tables, "data": {"label": "ill", "standardise": False, **data}}), data=frame)


def on_both_sides(setup):
    """The years of birth, one for each patient, that are both trained on and held out."""
    if setup.tables:
        method, tables = setup.roles(0, Inline())[0].method, list(setup.tables.values())
        model = msgspec.json.decode(run_alone(method, tables), type=method.result)
        held = np.concatenate([model.held_out(table) for table in tables])
        born = np.concatenate([table.numbers("born") for table in tables])
    else:
        born = setup.dataset.x[:, 0].numpy()
        held = np.isin(np.arange(len(born)), setup.dataset.test_indices)
    assert 0 < held.sum() < len(held) / 2
    return {*born[held]} & {*born[~held]}


@pytest.mark.parametrize("name", ["boost", "fedavg"])
def test_whole_patients_are_held_out_if_the_course_names_them(name):
    assert not on_both_sides(setup_of(name, visits(), group="patient_id"))
    assert not on_both_sides(setup_of(name, visits(), person="patient_id"))
    assert on_both_sides(setup_of(name, visits(), group="patient_id", reading=["visits-singly"]))
    assert on_both_sides(setup_of(name, visits("hospital"), group="hospital"))
    assert on_both_sides(setup_of(name, visits(patients=4), group="patient_id"))


def test_a_stored_run_keeps_its_held_out_rows(tmp_path):
    config = from_mapping({"course": {"name": "fedavg"}, "data": {"source": "t.csv", "group": "patient_id"}})
    written = to_mapping(config)
    (tmp_path / "course.json").write_bytes(msgspec.json.encode(written))
    assert stored_course(tmp_path).data.groups_patients
    written = in_format(4, config)
    (tmp_path / "course.json").write_bytes(msgspec.json.encode(written))
    stored = stored_course(tmp_path)
    assert not stored.data.groups_patients and "rows-singly" not in stored.data.reading
    assert course_hash(stored) == course_hash(config)


def test_patients_who_are_the_clients_of_a_training_each_keep_test_rows():
    assert on_both_sides(setup_of("fedavg", visits(), "natural", group="patient_id"))


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["boost", "glm", "fedavg"])
def test_a_repeating_id_gets_a_note_until_it_is_the_person(name):
    def is_noted(frame, **data):
        tables = {"course": {"name": name}, "topology": {"n": 4}, "data": {"label": "ill", **data}}
        return NOTE in " ".join(data_notes(prepare(from_mapping(tables), data=frame)))

    assert is_noted(visits(), drop=["patient_id"])
    assert is_noted(visits(), use=["pulse"])
    assert is_noted(visits(), group="patient_id")
    assert not is_noted(visits(), person="patient_id")
    assert not is_noted(visits(patients=PATIENTS * VISITS), drop=["patient_id"])
    assert not is_noted(visits("hospital_id"), drop=["hospital_id"])
    assert not is_noted(visits("client_id"), group="client_id")


@pytest.mark.smoke
def test_tune_notes_a_repeating_id(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pfl.cli.tune.TrialSearch.run", lambda self, workers, device: None)
    visits().write_csv("visits.csv")
    data = 'data = {source = "visits.csv", label = "ill", drop = ["patient_id"]}'
    (tmp_path / "course.toml").write_text(f'course.name = "fedavg"\n{data}')
    assert main(["tune", "course.toml", "--over", "train.lr=0.1,0.2"]) == 0
    assert NOTE in " ".join("".join(capsys.readouterr()).split())
