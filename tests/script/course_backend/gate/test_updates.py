"""The stops that only a mean can prove, and a run that resumes after a stop; the rest is in rows_updates.py."""

import pytest
import torch
from torch.nn.utils import prune

from p2pfl.errors import PolicyError
from tests.peer_protocol.members import Hosts
from tests.script.course_backend.gate.kit import TOPOLOGIES, Script, Trial, by_hand
from tests.script.course_backend.gate.rows_updates import Plain, Resuming

pytestmark = pytest.mark.slow


class UnscaledBeforeANorm(Script):
    """By itself, this site cannot tell that from inputs that are unscaled everywhere."""

    def prepare(self):
        self.x *= 255 if self.is_culprit else 1
        self.weight = 1 if self.topology == "ring" else 1 + self.index  # weighted gossip hides a site's share
        self.means = 0

    def after_mean(self, round):
        self.means += 1


class PrunesItsOwn(UnscaledBeforeANorm):
    def prepare(self):
        prune.identity(self.model[0], "weight")
        self.means = 0

    def train(self, round):
        self.fit(self.model)
        if self.is_culprit:
            prune.l1_unstructured(self.model[0], "weight", 0.5)


@pytest.mark.parametrize("topology", TOPOLOGIES)
@pytest.mark.parametrize(("row", "word"), [(UnscaledBeforeANorm, "large_update"), (PrunesItsOwn, "mixed_masks")])
def test_a_site_does_not_go_on_from_a_mean_that_it_has_spoilt(row, word, topology, monkeypatch):
    trial = Trial(row, topology)
    with pytest.raises(PolicyError, match="new run") as raised:
        trial.run(monkeypatch)
    assert (raised.value.rules, trial.scripts[1].means) == ((word,), 0)
    assert "another site" not in str(raised.value), "a simulation raises the error of a site that has found it"
    assert Trial(row, topology).run(monkeypatch, accept=[word])[1].means == row.rounds


def program_of(row):
    async def program(group, number):
        script = row(number, "peers")
        await script.run(group)
        return script.model.state_dict()

    return program


async def test_a_restart_does_not_go_on_from_mixed_masks(tmp_path):
    class Mended(PrunesItsOwn):
        culprits = ()

    for row in PrunesItsOwn, Mended:
        assert [each.rules for each in await Hosts(4, tmp_path).run(program_of(row))] == [("mixed_masks",)] * 4


async def test_a_mended_script_does_not_go_on_from_a_mean_that_it_has_ruined(tmp_path):
    hosts = Hosts(4, tmp_path)
    for row, cause in (UnscaledBeforeANorm, "this site has changed"), (Plain, "after the mean of round 1, this site"):
        errors = await hosts.run(program_of(row))
        assert [each.rules for each in errors] == [("large_update",)] * 4
        assert str(errors[1]).startswith(cause)


async def test_the_others_wait_for_a_stopped_site_and_its_mended_script_resumes(tmp_path):
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, program_of(Resuming))
    with pytest.raises(PolicyError, match="own_weights"):
        await hosts.tasks[1]
    hosts.start(1, program_of(Plain))
    torch.testing.assert_close(await hosts.outcomes(), [by_hand(Plain)] * 4, rtol=1e-3, atol=1e-3)
