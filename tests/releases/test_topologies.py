"""The stored courses of a script go on, and end with the models of a hand-written loop."""

import base64
import json
import struct

import pytest

from p2pfl.course.runs.script_folders import course_home
from p2pfl.formats.door import upgraded
from p2pfl.script.course_backend.run.record import RunHome, homes_in, upgrade_runs
from p2pfl.script.course_backend.run.results import outcomes_in
from p2pfl.script.loop.last_start import LastStart, have_all_ended
from tests.preloaded import all_forked
from tests.releases.kit import EIGHTH, ELEVENTH, NINTH, TENTH, TWELFTH, p2pfl, unpacked
from tests.script.course_backend.test_table import SITES, check_results, options_of

pytestmark = [pytest.mark.slow, all_forked, pytest.mark.sockets(patient=True)]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("topology", ["star", pytest.param("ring", marks=pytest.mark.full)])
@pytest.mark.parametrize("samples", [EIGHTH, NINTH, TENTH, ELEVENTH, TWELFTH], ids=["8", "9", "10", "11", "12"])
def test_a_stopped_run_goes_on(samples, topology, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("topologies", tmp_path, samples))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    stop = "0"  # a run that began anew would hang in its first round
    assert p2pfl("launch", *options_of(topology), str(SITES[topology]), "script.py", "pytree", stop) == 0
    check_results(topology)


def test_no_site_of_a_launch_in_format_11_has_ended_while_another_must_resume(tmp_path):
    runs = unpacked("topologies", tmp_path, ELEVENTH) / "runs"
    for name, finished in (("script-launch-3-star", "site-0"), ("script-launch-4-ring", "site-*")):
        for file in (runs / name).glob(f"{finished}/state/courses/table/starts.json"):
            file.write_text(json.dumps(json.loads(file.read_text()) | {"is_finished": True, "counts": [3]}))
        upgraded(runs / name).save()
    upgrade_runs(runs / "script-launch-3-star/site-0/state")
    assert not LastStart.stored_in(runs / "script-launch-3-star/site-0/state/courses/table").has_ended
    assert have_all_ended(runs / "script-launch-4-ring")


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def means_in(node):
    file = node / "courses/table/means.jsonl"
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def test_the_means_of_format_8_get_the_record_that_format_9_has(tmp_path):
    runs = unpacked("topologies", tmp_path / "8", EIGHTH) / "runs"
    later = unpacked("topologies", tmp_path / "9", NINTH) / "runs"
    nodes = sorted(runs.glob("*/*/state"))
    assert len(nodes) == 8
    for node in nodes:
        upgrade_runs(node)
        expected = means_in(later / node.relative_to(runs))
        fields = ("maker", "round", "seats")
        assert [[mean[each] for each in fields] for mean in means_in(node)] == [
            [mean[each] for each in fields] for mean in expected
        ]
        upgraded = files_in(node)
        upgrade_runs(node)
        assert files_in(node) == upgraded

    server = runs / "script-launch-3-star/server/state"
    holders = RunHome(homes_in(server)[0]).holders()
    assert [mean["ids"] for mean in means_in(server)] == [[holders[1], holders[2], holders[3]]] * 2


def test_the_means_of_format_8_come_before_those_that_a_later_release_has_added(tmp_path):
    server = unpacked("topologies", tmp_path, EIGHTH) / "runs/script-launch-3-star/server/state"
    added = {"maker": 0, "round": 1, "seats": [1, 2], "ids": ["a", "b"], "weight": 3.0}
    (server / "courses/table/means.jsonl").write_text(json.dumps(added) + "\n")
    upgrade_runs(server)
    first, second = means_in(server)
    assert (first["round"], first["seats"], second) == (0, [1, 2, 3], added)


def test_a_stored_mean_of_the_weights_becomes_their_sum(tmp_path):
    site = unpacked("topologies", tmp_path, EIGHTH) / "runs/script-launch-4-ring/site-0/state"
    (home,) = homes_in(site)
    before = outcomes_in(RunHome(home))
    stored = {
        "place": {"stage": 1, "round": 1, "is_after_mean": False, "calls": 0},
        "call": {"operation": "average", "name": "the weights of round.average", "leaves": '[["the value","f64",[]]]'},
        "seats": [0, 1, 2, 3],
        "content": base64.b64encode(struct.pack("<d", 2.5)).decode(),
    }
    (home / "result-0.json").write_text(json.dumps(stored))
    for _ in range(2):
        upgrade_runs(site)
        weights, *others = outcomes_in(RunHome(home))
        assert (weights.call.operation, weights.content) == ("sum", struct.pack("<d", 10))
        assert others == before


@pytest.mark.parametrize("name", ["table", "Fold 1"])
def test_the_only_run_of_a_server_gets_the_place_of_its_name(name, tmp_path):
    server = unpacked("topologies", tmp_path, EIGHTH) / "runs/script-launch-3-star/server/state"
    RunHome(course_home(server, "table").rename(course_home(server, ""))).update(name=name)
    upgrade_runs(server)
    assert homes_in(server) == [course_home(server, name)]
