"""Runs of earlier releases keep their reading of labels, images, chats and ids."""

import orjson
import pytest

from p2pfl.app.commands.tune import tune_command
from p2pfl.app.course.config import course_hash, course_text, from_mapping, load_config, stored_course, to_mapping
from p2pfl.app.course.identity import portable

COURSE = {"course": {"name": "fedavg", "rounds": 1}, "model": {"name": "logistic"}, "topology": {"n": 3}}


def as_release_5_wrote_it(folder):
    course = orjson.loads((folder / "course.json").read_bytes())
    del course["data"]["former_reading"], course["data"]["former_ids"]
    (folder / "course.json").write_bytes(orjson.dumps(course))


def test_only_an_older_run_has_the_former_reading_and_its_hash_stays(tmp_path):
    config = from_mapping(COURSE)
    (tmp_path / "course.json").write_bytes(orjson.dumps(to_mapping(config)))
    assert not stored_course(tmp_path).data.former_reading

    as_release_5_wrote_it(tmp_path)
    older = stored_course(tmp_path)
    assert older.data.former_reading and load_config(tmp_path).data.former_reading
    assert course_hash(older) == course_hash(config)

    (tmp_path / "course.json").write_bytes(orjson.dumps(to_mapping(older)))  # as when it gets more rounds
    assert stored_course(tmp_path).data.former_reading


def test_a_run_of_release_6_keeps_only_its_numbering_of_ids(tmp_path):
    course = to_mapping(from_mapping(COURSE))
    (tmp_path / "course.json").write_bytes(orjson.dumps(course))
    assert not stored_course(tmp_path).data.former_ids
    del course["data"]["former_ids"]
    (tmp_path / "course.json").write_bytes(orjson.dumps(course))
    older = stored_course(tmp_path)
    assert older.data.former_ids and not older.data.former_reading
    assert course_hash(older) == course_hash(from_mapping(COURSE))


@pytest.mark.parametrize("name", ["former_reading", "former_ids"])
def test_older_hosts_are_not_sent_the_setting(name):
    for is_former in (False, True):
        config = from_mapping({**COURSE, "data": {name: is_former}})
        assert name not in portable(to_mapping(config))["data"]


@pytest.mark.costly
@pytest.mark.slow
@pytest.mark.usefixtures("preloaded_workers")
def test_the_remaining_trials_of_an_older_search_read_as_its_first_did(tmp_path):
    (tmp_path / "course.toml").write_text(course_text(from_mapping(COURSE)))
    command = [str(tmp_path / "course.toml"), "--over", "train.lr=0.1,0.2", "--runs", str(tmp_path / "runs")]
    assert tune_command(command) == 0
    [search] = (tmp_path / "runs").iterdir()
    assert not stored_course(search / "trial-2").data.former_reading

    as_release_5_wrote_it(search / "trial-1")
    (search / "trial-2").rename(tmp_path / "unrun")
    first_result = (search / "trials.jsonl").read_text().splitlines(keepends=True)[0]
    (search / "trials.jsonl").write_text(first_result)
    assert tune_command(command) == 0
    later = stored_course(search / "trial-2").data
    assert later.former_reading and later.former_ids
