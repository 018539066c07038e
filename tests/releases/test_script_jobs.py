"""Stored jobs of a script open, and a killed one ends with the model of a hand-written loop."""

import json

import pytest

from p2pfl.studies.sites.control import SiteClient
from tests.releases.kit import ELEVENTH, NINTH, TENTH, TWELFTH, unpacked
from tests.studies.scripts.forked_sites import ForkedSites
from tests.studies.scripts.test_jobs import check_run
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
FOUNDERS_ADDRESS = "127.71.0.1:7711"  # as in make.py; the other sites remember it


class StoredSites(ForkedSites):
    """The services of a sample. Their folders hold the admissions, so they start without invitations."""

    def __enter__(self):
        for name in self.frames:
            self.arguments[name] = ["--listen", FOUNDERS_ADDRESS] if name == "east" else ["--dial-only"]
            self[name] = SiteClient(self.home / name)
            self.start(name)
        return self


@pytest.mark.xdist_group("stored-jobs")  # both samples have one address
@pytest.mark.parametrize("release", [NINTH, full(TENTH), full(ELEVENTH), full(TWELFTH)], ids=["9", "10", "11", "12"])
def test_a_finished_job_is_fetched_and_a_killed_one_goes_on(release, tmp_path):
    jobs = json.loads((unpacked("script_jobs", tmp_path, release) / "jobs.json").read_text())
    (tmp_path / "north" / "hold-fold0-0").touch()
    with StoredSites(tmp_path) as sites:
        sites.until(lambda: all(each.sites() for each in sites.values()))
        check_run(sites.fetched(jobs["killed"]), 0.05)
        check_run(sites.fetched(jobs["finished"]), 0.3)
    assert not (tmp_path / "north" / "held-fold0-0").exists()  # the script has resumed, and not begun anew
