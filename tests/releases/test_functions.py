"""The state of a training function and the folder of a sweep, which format 10 adds, keep their meaning."""

import re
from pathlib import Path

import pytest

from tests.releases.kit import ELEVENTH, TENTH, TWELFTH, p2pfl, unpacked
from tests.releases.test_releases import equal, model

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True, params=[TENTH, ELEVENTH, TWELFTH], ids=["10", "11", "12"])
def home(request, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("functions", tmp_path, request.param))


def test_the_clients_go_on_with_their_state():
    """It decides their learning rate."""
    assert p2pfl("simulate", "runs/killed", "--resume") == 0
    assert equal(model(Path("runs/killed/model.safetensors")), model(Path("runs/killed/uninterrupted.safetensors")))


def test_the_report_on_a_sweep_has_the_mean_that_it_printed(capsys):
    mean = re.findall(r"0\.\d{4}", Path("table.txt").read_text())[0]
    assert p2pfl("report", "runs/table") == 0
    assert mean in capsys.readouterr().out
