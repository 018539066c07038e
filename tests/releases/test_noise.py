"""The stored folders of a group keep its charges, its lost guarantee, and one site's demand for all sites."""

import asyncio
import math
from functools import partial

import pytest
from opacus.accountants import PRVAccountant

import p2pfl
from tests.releases.kit import EIGHTH, ELEVENTH, TWELFTH, unpacked
from tests.releases.stored_programs import stored_program
from tests.sweeps import full

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:Secure RNG", "ignore:Optimal order", "ignore:Full backward hook"),
]


@pytest.fixture(params=[EIGHTH, full(ELEVENTH), full(TWELFTH)], ids=["8", "11", "12"])
def start(request, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("noise", tmp_path, request.param))
    # One site of the stored run has voided its epsilon, and goes on only with that word.
    monkeypatch.setattr(p2pfl, "Policy", partial(p2pfl.Policy, accept=("no_epsilon",)))
    return stored_program("noise_program.py")["start"]


@pytest.mark.parametrize("ledgers", [pytest.param("ledgers", marks=pytest.mark.full), "empty"])
async def test_stored_steps_count_once_and_an_uncovered_training_has_no_epsilon(start, ledgers):
    accountant = PRVAccountant()
    accountant.history = [(2.0, 0.5, 6)]
    epsilon = pytest.approx(accountant.get_epsilon(1e-5), abs=0.03)
    assert await start(3, ledgers).outcomes() == [([2], each) for each in (epsilon, math.inf, epsilon, epsilon)]


async def test_the_others_wait_for_the_site_that_has_required_all_sites(start):
    hosts = start(3, members=range(3))
    await asyncio.sleep(120)
    waits = [str(node.waits()) for node in hosts.nodes.values()]
    for member in range(3):
        await hosts.kill(member)
    assert all("host3" in each for each in waits), waits
