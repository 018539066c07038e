"""A site's privacy budget holds over all jobs for its script."""

import shutil
from pathlib import Path

import pytest
from opacus.accountants import PRVAccountant

from tests.preloaded import PRODUCT
from tests.studies.kit import SITES
from tests.studies.scripts.forked_sites import ForkedSites

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
BUDGETS = {"east": 9.0, "north": 4.0, "south": 9.0}


class NoisySites(ForkedSites):
    libraries = (*PRODUCT, "opacus")

    def prepare(self, folder):
        shutil.copyfile(Path(__file__).with_name("noisy_script.py"), folder / "fit.py")
        policy = f"policy = {{ example_epsilon_max = {BUDGETS[folder.name]}, epsilon_delta = 1e-5 }}"
        (folder / "site.toml").write_text(f'[scripts.fit]\npath = "fit.py"\napproved_for = ["anna"]\n{policy}')

    def spent(self):
        left = {site.name: offer.epsilon_left for site in self["anna"].sites() for offer in site.offers}
        return [BUDGETS[name] - left[name] for name in SITES]


def epsilon_after(steps):
    accountant = PRVAccountant()
    accountant.history = [(2.0, 0.5, steps)]
    return accountant.get_epsilon(1e-5)


@pytest.mark.filterwarnings("ignore:Optimal order")
def test_the_epsilon_adds_up_over_jobs_until_one_is_refused(tmp_path):
    with NoisySites(tmp_path) as sites:
        for steps in (4, 8):
            sites.fetched(sites["anna"].submit_script("fit"))
            sites.until(lambda steps=steps: sites.spent() == pytest.approx([epsilon_after(steps)] * 3, abs=0.03), 10)
        assert epsilon_after(8) < BUDGETS["north"] < epsilon_after(12)
        job = sites["anna"].wait(sites["anna"].submit_script("fit"), 200)
        assert job.state == "refused" and "north: its privacy budget is spent" in job.reason
