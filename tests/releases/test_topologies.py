"""The stored courses of a script go on, and end with the models of a hand-written loop."""

import pytest

from tests.app.topologies.test_table import SITES, check_results, options_of, running
from tests.releases.kit import FORMAT_8, unpacked

pytestmark = [pytest.mark.slow, pytest.mark.preloaded, pytest.mark.sockets(patient=True)]


@pytest.mark.parametrize("topology", ["star", pytest.param("ring", marks=pytest.mark.full)])
def test_a_stopped_run_goes_on(topology, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("topologies", tmp_path, FORMAT_8))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    stop = 0  # a run that began anew would hang in its first round
    with running([["launch", *options_of(topology), SITES[topology], "script.py", "pytree", stop]]) as [process]:
        assert process.wait(300) == 0
    check_results(topology)
