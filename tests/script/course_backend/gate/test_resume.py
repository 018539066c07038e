"""A script with a schedule, and without `local=`, through a restart in each topology."""

import asyncio

import pytest
import torch

from tests.script.course_backend.gate import rows_resume
from tests.script.course_backend.gate.kit import TOPOLOGIES, Trial

pytestmark = pytest.mark.slow


class Slow(rows_resume.Scheduled):
    """An outage from second 250 on falls into its third round."""

    rounds = 4

    async def run(self, group):
        self.numbers = []
        async for round in group.rounds(self.model, self.rounds):
            self.numbers.append(round.number)
            self.train(round.number)
            await asyncio.sleep(100)
            await round.average()


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_sites_that_are_killed_end_as_in_an_uninterrupted_run(topology, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    changes = [f"{site},{time},{is_up}" for time, is_up in ((250, 0), (255, 1)) for site in range(Slow.sites)]
    (tmp_path / "trace.csv").write_text("\n".join(changes))
    whole = Trial(Slow, topology).run(monkeypatch)
    restarted = Trial(Slow, topology).run(monkeypatch, **{"availability.trace": "trace.csv"})
    for script, wanted in zip(restarted, whole, strict=True):
        assert script.numbers == [2, 3] and script.scheduler.state_dict() == wanted.scheduler.state_dict()
        torch.testing.assert_close(script.model.state_dict(), wanted.model.state_dict(), atol=1e-5, rtol=0)
