"""A stored local state gives a script its optimizer, its schedule and its scale back."""

import pytest

from tests.peer_protocol.members import Hosts
from tests.releases.kit import ELEVENTH, TWELFTH, unpacked
from tests.releases.stored_programs import stored_program

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", [ELEVENTH, TWELFTH], ids=["11", "12"])
async def test_a_stored_training_goes_on_as_a_plain_loop_does(release, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("optimizers", tmp_path, release))
    # The kit of the tests is among the program's own modules, and has been edited since.
    monkeypatch.setattr(Hosts, "defaults", {"accept": "changed_run"})
    program = stored_program("optimizer_program.py")
    trained = await program["play"](6)
    plain = program["Training"]()
    for _ in range(6):
        plain.step()
    assert trained == pytest.approx(plain.result(), abs=1e-5)
