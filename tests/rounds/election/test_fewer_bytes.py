"""Among peers, half precision and compression save bytes, and give the model of a fixed server."""

from collections import Counter

import pytest

from p2pfl.node.dispatch import Dispatch
from p2pfl.rounds.election.exchange import UpdateExchange
from p2pfl.sums.sliced import slicing
from tests.rounds.election.peers import peers

pytestmark = pytest.mark.slow
MODEL = {"name": "mlp", "hidden": [256]}
FEWER = {
    "bfloat16": ({"model": MODEL | {"wire": "bfloat16"}}, 0.8),
    "8 bits": ({"compress": {"up": {"values": "uniform", "bits": 8}}}, 0.6),
    "top-k": ({"compress": {"up": {"select": "top-k", "fraction": 0.01}}}, 0.1),
    "half precision": ({"compress": {"up": {"values": "bfloat16"}}}, 0.8),
    "too weak to help": ({"compress": {"up": {"values": "float16"}}}, 1.01),
}


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)


def course(more, **settings):
    return peers("fedavgm", 4, {"model": MODEL, **more}, rounds=2, evaluate="none", **settings).run()


@pytest.mark.parametrize(("more", "share"), FEWER.values(), ids=FEWER)
def test_the_busiest_peer_sends_less_and_the_bits_are_those_of_a_server(monkeypatch, more, share):
    def most_bytes(more):
        sent.clear()
        run = course(more)
        return run, max(sent.values())

    sent = Counter()
    monkeypatch.setattr(Dispatch, "release", lambda dispatch, peer, body: sent.update({dispatch: body.bulk}))
    _, usual = most_bytes({})
    run, fewer = most_bytes(more)
    assert fewer <= share * usual
    assert {run.model(seat) for seat in range(4)} == {course(more, coordinator="fixed").model(0)}
    assert not run.troubles


@pytest.mark.smoke
@pytest.mark.parametrize("fault", ["refuses", "lies"])
def test_a_peer_that_does_not_give_its_update_again_costs_only_bytes(monkeypatch, fault):
    more, _ = FEWER["top-k"]
    expected = course(more).model(0)
    fetch = UpdateExchange._fetch

    async def faulty(self, node, seat, *arguments):
        if seat != 2:
            return await fetch(self, node, seat, *arguments)
        return None if fault == "refuses" else await fetch(self, node, 1, *arguments)

    monkeypatch.setattr(UpdateExchange, "_fetch", faulty)
    run = course(more)
    assert {run.model(seat) for seat in range(4)} == {expected}
    assert not run.troubles
