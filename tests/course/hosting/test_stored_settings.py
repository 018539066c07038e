"""A course file finds its unfinished run, also after an upgrade that has added settings or changed defaults."""

from dataclasses import replace

import pytest

from p2pfl.course.config import changed_settings, course_hash, from_mapping, to_mapping, with_settings
from p2pfl.course.hosting.joining.resume import begin, begun, left_behind
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.hosting.stored_settings import hash_in_run, with_stored_defaults
from p2pfl.course.run_files import store_given_settings
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.formats.courses import _FORMER_DEFAULTS_OF
from p2pfl.terminal.console import Display
from tests.formats.courses import in_format

THEN = "the hash of that time"


def course(name, **settings):
    return from_mapping({"course": {"name": name, **settings}})


def begun_with(folder, tables, given=None):
    """An unfinished run of the node "me"."""
    options = ProcessOptions(runs=folder)
    with begin(options, RunMark("run", THEN, "me", 0), tables).folder as run:
        if given is not None:
            store_given_settings(run.path, given)
    return options


def resumed(options, config, peer="me"):
    return with_stored_defaults(options, peer, config, Display(as_json=False, total=0), (), LocalData())


def test_a_run_keeps_a_default_that_has_changed(tmp_path, capsys):
    now, then = course("fedavg", rounds=7), course("fedavg", rounds=7, rejoin_seconds=1.0)
    options = begun_with(tmp_path, to_mapping(then), given=["course.rounds"])
    assert resumed(options, now) == then
    assert "course.rejoin_seconds=1.0" in capsys.readouterr().out
    assert hash_in_run(options, "me", then) == THEN

    assert resumed(options, now, "another") == resumed(replace(options, fresh=True), now) == now
    for other in (course("fedavg", rounds=8), course("fedavg", rounds=7, rejoin_seconds=2.0), course("dpsgd")):
        assert resumed(options, other) == other
        assert hash_in_run(options, "me", other) == course_hash(other)
    assert not capsys.readouterr().out


def test_a_setting_that_the_user_removes_is_no_former_default(tmp_path):
    now, then = course("fedavg"), course("fedavg", rejoin_seconds=1.0)
    assert resumed(begun_with(tmp_path, to_mapping(then), changed_settings(then)), now) == now


def test_a_run_lacks_the_settings_that_were_added_since(tmp_path):
    tables = to_mapping(course("fedavg"))
    del tables["course"]["rejoin_seconds"]
    options = begun_with(tmp_path, tables, given=[])
    assert begun(options, "me", hash_in_run(options, "me", course("fedavg"))) is not None
    changed = course("fedavg", rejoin_seconds=1.0)
    assert hash_in_run(options, "me", changed) != THEN
    assert "course.rejoin_seconds=30.0" in left_behind(options, "me", to_mapping(changed), to_mapping(course("fedavg")))


GOSSIP, EQUAL = ("choco", "deepsqueeze", "dpsgd"), {"course.weights": "equal"}
FORMER = [
    *((name, {}, former | (EQUAL if name in GOSSIP else {})) for name, former in _FORMER_DEFAULTS_OF.items()),
    ("d2", {}, EQUAL),
    ("fedavg", {"course.privacy": "secagg"}, {"course.secagg.bits": 16, "course.secagg.most_examples": 1000}),
    ("dpsgd", {"course.privacy": "secagg-hood"}, {"course.secagg.bits": 16, "course.secagg.clip": 4.0} | EQUAL),
    ("fedavg", {"compress.up.select": "random-k"}, {"compress.up.fraction": 0.01}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "given", "former"), FORMER)
def test_a_run_of_an_earlier_format_keeps_its_defaults(name, given, former, tmp_path):
    now, then = (from_mapping(with_settings({"course": {"name": name}}, each)) for each in (given, given | former))
    assert now != then, "it is another default by now"
    assert resumed(begun_with(tmp_path, in_format(10, then)), now) == then


def test_a_host_with_the_course_file_keeps_the_reading_of_its_run(tmp_path, capsys):
    options = begun_with(tmp_path, in_format(6, course("fedavg")))
    assert resumed(options, course("fedavg")).data.reading == ("ids-by-place",)
    assert not capsys.readouterr().out
