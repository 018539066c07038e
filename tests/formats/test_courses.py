"""The door gives stored courses all that their runs need to keep their meaning."""

import orjson
import pytest

from p2pfl.cli.tune import tune_command
from p2pfl.course.config import (
    course_hash,
    course_text,
    from_mapping,
    load_config,
    stored_course,
    to_mapping,
    with_settings,
)
from p2pfl.course.seal import is_sealed, seal
from p2pfl.formats.courses import signed_course
from p2pfl.formats.door import upgraded
from tests.formats.courses import in_format

COURSE = from_mapping({"course": {"name": "fedavg", "rounds": 1}, "model": {"name": "logistic"}, "topology": {"n": 3}})


def store(folder, tables):
    (folder / "course.json").write_bytes(orjson.dumps(tables))


@pytest.mark.parametrize(
    ("number", "has", "lacks"),
    [
        (3, "rows-singly", None),
        (4, "visits-singly", "rows-singly"),
        (5, "coarse-images", "visits-singly"),
        (6, "ids-by-place", "coarse-images"),
    ],
)
def test_a_run_keeps_the_reading_of_its_format(number, has, lacks, tmp_path):
    store(tmp_path, in_format(number, COURSE))
    older = stored_course(tmp_path)
    assert has in older.data.reading and lacks not in older.data.reading
    assert load_config(tmp_path) == older
    assert course_hash(older) == course_hash(COURSE)

    upgraded(tmp_path).save()
    assert orjson.loads((tmp_path / "course.json").read_bytes())["data"]["reading"] == list(older.data.reading)
    assert stored_course(tmp_path) == older


@pytest.mark.parametrize("tables", [in_format(7, COURSE), in_format(10, COURSE), to_mapping(COURSE)])
def test_later_runs_read_as_new_ones_do(tables, tmp_path):
    store(tmp_path, tables)
    assert stored_course(tmp_path) == COURSE


@pytest.mark.parametrize("source", ["patients.csv", "in memory"])
def test_a_run_on_a_table_keeps_none_beside_yes_as_missing(source, tmp_path):
    store(tmp_path, with_settings(in_format(10, COURSE), {"data.source": source}))
    assert stored_course(tmp_path).data.reading == ("none-missing",)


def test_a_course_that_a_user_has_written_in_json_is_no_old_run(tmp_path):
    store(tmp_path, {"course": {"name": "fedavg"}, "data": {"source": "digits"}})
    assert load_config(tmp_path) == from_mapping({"course": {"name": "fedavg"}})


def test_a_sealed_course_stays_sealed(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    store(tmp_path, tables := in_format(5, COURSE))
    seal(tmp_path, tables)
    upgraded(tmp_path).save()
    assert is_sealed(tmp_path) and "coarse-images" in stored_course(tmp_path).data.reading


def test_a_signed_course_loses_the_fields_that_are_gone_and_chooses_no_reading():
    tables = in_format(5, COURSE)
    tables["course"]["secagg"]["former_words"] = True
    tables["data"]["former_visits"] = True
    assert from_mapping(signed_course(tables)) == COURSE
    chosen = with_settings(to_mapping(COURSE), {"data.reading": ["unlisted-values"]})
    assert from_mapping(signed_course(chosen)) == COURSE


@pytest.mark.parametrize("content", [b"", b"[]", b"{}", b'{"data": 1}', b'{"data": {"hops": 2}}'])
@pytest.mark.parametrize("name", ["course.json", "search.json", "script.json"])
def test_a_damaged_file_is_left_for_its_reader(name, content, tmp_path):
    (tmp_path / name).write_bytes(content)
    upgraded(tmp_path).save()
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [content]


@pytest.mark.slow
@pytest.mark.usefixtures("preloaded_workers")
@pytest.mark.parametrize("number", [5, 10])
def test_an_older_search_is_found_and_its_remaining_trials_read_as_its_first_did(number, tmp_path):
    (tmp_path / "course.toml").write_text(course_text(COURSE))
    command = [str(tmp_path / "course.toml"), "--over", "train.lr=0.1,0.2", "--runs", str(tmp_path / "runs")]
    assert tune_command(command) == 0
    [made] = (tmp_path / "runs").iterdir()
    search = made.rename(made.with_name("tune-fedavg-000000"))
    settings = orjson.loads((search / "search.json").read_bytes())
    (search / "search.json").write_bytes(orjson.dumps(settings | {"course": in_format(5, COURSE)}))
    store(search / "trial-1", in_format(number, stored_course(search / "trial-1")))
    (search / "trial-2").rename(tmp_path / "unrun")
    first_result = (search / "trials.jsonl").read_text().splitlines(keepends=True)[0]
    (search / "trials.jsonl").write_text(first_result)

    assert tune_command(command) == 0
    assert [*(tmp_path / "runs").iterdir()] == [search]
    assert ("coarse-images" in stored_course(search / "trial-2").data.reading) == (number == 5)
