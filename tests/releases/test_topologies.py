"""The stored courses of a script go on, and end with the models of a hand-written loop."""

import pytest

from tests.app.script_courses.test_table import SITES, check_results, options_of
from tests.preloaded import NODE
from tests.releases.kit import EIGHTH, NINTH, TENTH, p2pfl, unpacked

pytestmark = [pytest.mark.slow, pytest.mark.preloaded(*NODE), pytest.mark.sockets(patient=True)]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("topology", ["star", pytest.param("ring", marks=pytest.mark.full)])
@pytest.mark.parametrize("samples", [EIGHTH, NINTH, TENTH], ids=["8", "9", "10"])
def test_a_stopped_run_goes_on(samples, topology, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("topologies", tmp_path, samples))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    stop = "0"  # a run that began anew would hang in its first round
    assert p2pfl("launch", *options_of(topology), str(SITES[topology]), "script.py", "pytree", stop) == 0
    check_results(topology)
