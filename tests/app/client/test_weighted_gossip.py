"""Training loops that gossip with `course.weights = "examples"` count by the numbers that they give to `done`."""

import asyncio

import pytest
import torch
from torch import nn

import p2pfl
from tests.end_to_end.process import free_port

pytestmark = pytest.mark.slow
ROWS = (10, 30, 60)
COURSE = '[course]\nname = "dpsgd"\nrounds = 2\nweights = "examples"\n[topology]\nn = 3\n'


@pytest.mark.costly
@pytest.mark.sockets
async def test_three_loops_get_the_mean_by_their_rows_in_each_round(tmp_path, monkeypatch, capsys):
    """The first host starts last, so the one that founds the run has another seat than 0."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "course.toml").write_text(COURSE)
    peers = [f"127.0.0.1:{free_port()}" for _ in ROWS]
    founded = asyncio.Event()

    async def site(seat):
        if seat == 0:
            await founded.wait()
        model, seen = nn.Linear(1, 1, bias=False), []
        own = {"identity": f"{seat}.key", "runs": f"{seat}", "privacy_ledgers": f"{seat}/ledgers"}
        async with p2pfl.join(peers, model, course="course.toml", listen=peers[seat], **own) as rounds:
            founded.set()
            async for round in rounds:
                seen.append(model.weight.item())
                with torch.no_grad():
                    model.weight.fill_(seat + len(seen))
                round.done(ROWS[seat])
        return [seen[1], model.weight.item()]

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        sites = [group.create_task(site(seat)) for seat in range(3)]
    assert [each.result() for each in sites] == [pytest.approx([2.5, 3.5])] * 3
    assert "count equally" not in "".join(capsys.readouterr())
