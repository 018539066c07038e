"""In a masked run, no tensor that only one site has leaves it. The wiretap reads bytes, and heeds no declared kind."""

import asyncio
import copy
import os
from contextlib import nullcontext, suppress

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.course.hosting.joining import first_model
from p2pfl.errors import P2pflError, PolicyError
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.script.backend.first_comparison import CompareFirst, FirstComparison
from tests.peer_protocol.members import BRIEF, Hosts

pytestmark = pytest.mark.slow
PLACES = {"peers": {}, "star": {"topology.family": "star"}}
in_both = pytest.mark.parametrize("place", PLACES)


@pytest.fixture
def wire(monkeypatch, tmp_path):
    """All packets of a test's simulations."""
    monkeypatch.chdir(tmp_path)
    packets = []
    make = MemoryNetwork.__init__

    def tap(_, packet):
        packets.append(b"".join(map(bytes, (packet.head, *packet.buffers))))

    monkeypatch.setattr(MemoryNetwork, "__init__", lambda self, **given: make(self, **given, watch=tap))
    return packets


def is_on(wire, tensor):
    """Whether any four entries in a row have travelled."""
    rows = tensor.detach().flatten().unfold(0, 4, 4)
    sent = b"".join(wire)
    return any(row.numpy().tobytes() in sent for row in rows[:8])


class Run:
    """Notes the tensors with which each site enters its loop, and those of its first round."""

    def __init__(self, build):
        self.build = build
        self.own = {}
        self.first = {}

    def __call__(self, place, **settings):
        p2pfl.simulate(self.site, nodes=3, settings={"train_seconds": 0.01, **PLACES.get(place, {}), **settings})
        return self

    async def site(self):
        index = int(os.environ["P2PFL_RANK"])
        model = self.build(index)
        state = model.state_dict() if isinstance(model, nn.Module) else model
        self.own[index] = copy.deepcopy(state)
        generator = torch.get_rng_state()
        async with p2pfl.Group() as group:
            async for round in group.rounds(model, 1):
                self.first[index] = copy.deepcopy(state)
                assert torch.get_rng_state().equal(generator)
                for each in state.values():
                    each += 1
                await round.average()


def rows(index):
    return torch.randn(20, 4, generator=torch.Generator().manual_seed(100 + index))


def as_parameter(index):
    model = nn.Linear(20, 2)
    model.support = nn.Parameter(rows(index))
    return model


def as_buffer(index):
    model = nn.Linear(20, 2)
    model.register_buffer("support", rows(index))
    return model


def in_a_layer(index):
    """The rows have the range and the spread of this layer's own draw."""
    model = nn.ModuleDict({"support": nn.Embedding(20, 4)})
    model.load_state_dict({"support.weight": rows(index)})
    return model


def in_a_pytree(index):
    return {"w": torch.zeros(3), "support": rows(index)}


def unseeded(_):
    layers = {"conv": nn.Conv1d(4, 8, 3), "norm": nn.BatchNorm1d(8), "online": nn.Linear(8, 8)}
    return nn.ModuleDict({**layers, "target": copy.deepcopy(layers["online"])})


def seeded(index):
    """The first site's processor rounds otherwise."""
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(20)))
    for each in model.parameters():
        each.data += 1e-6 * each.data * torch.rand(each.shape, generator=torch.Generator().manual_seed(index))
    return model


@in_both
@pytest.mark.parametrize("build", [as_parameter, as_buffer, in_a_layer, in_a_pytree])
def test_a_sites_rows_stop_it_before_they_leave(build, place, wire):
    with pytest.raises(PolicyError, match=r"support.* one seed .*--accept") as raised:
        Run(build)(place)
    assert raised.value.rules == ("data_buffers" if build is as_buffer else "other_first_weights",)
    assert not any(is_on(wire, rows(index)) for index in range(3))


@in_both
def test_the_word_sends_one_sites_weights(place, wire):
    run = Run(as_parameter)(place, accept=["other_first_weights"])
    (giver,) = (index for index in range(3) if is_on(wire, rows(index)))
    torch.testing.assert_close(run.first, dict.fromkeys(range(3), run.own[giver]), rtol=0, atol=0)


@pytest.mark.parametrize("differs", [False, True])
def test_start_from_sends_only_what_others_have(differs, wire):
    async def site():
        async with p2pfl.Group() as group:
            await group.start_from({"support": rows(group.index * differs)})

    with pytest.raises(PolicyError, match="support") if differs else nullcontext():
        p2pfl.simulate(site, nodes=3)
    assert any(is_on(wire, rows(index)) for index in range(3)) != differs


def test_an_unseeded_model_begins_with_a_fresh_draw_that_a_simulation_repeats(wire):
    runs = [Run(unseeded)(place) for place in PLACES]
    first = runs[0].first[0]
    assert is_on(wire, first["online.weight"])
    assert first["online.weight"].equal(first["target.weight"])
    for run in runs:
        torch.testing.assert_close(run.first, dict.fromkeys(range(3), first), rtol=0, atol=0)
        drawn = [own[name] for own in run.own.values() for name in own if not name.startswith("norm")]
        assert not any(is_on(wire, each) for each in drawn)
    assert not Run(unseeded)("peers", seed=1).first[0]["conv.weight"].equal(first["conv.weight"])


@in_both
def test_a_seeded_model_begins_with_one_sites_weights_after_one_test(place, wire, monkeypatch):
    tests = []
    make = FirstComparison._test
    monkeypatch.setattr(FirstComparison, "_test", lambda *given: tests.append(given) or make(*given))
    run = Run(seeded)(place)
    assert sum(all(own[name].equal(run.first[0][name]) for name in own) for own in run.own.values()) == 1
    assert len(tests) == 3


@in_both
def test_a_new_layer_does_not_replace_the_trained_ones_of_other_sites(place, wire):
    def build(index):
        model = nn.Linear(8, 8)
        if index == 1:
            nn.init.orthogonal_(model.weight)
        return model

    with pytest.raises(PolicyError, match="values of weight"):
        Run(build)(place)


@pytest.mark.parametrize("build", [as_parameter, as_buffer, in_a_pytree])
@pytest.mark.parametrize("name", ["the asker's", "another"])
def test_a_server_gains_nothing_by_putting_a_sites_question_to_that_site(name, build, wire, monkeypatch):
    ask = FirstComparison._ask

    async def reflecting(self, peers, request, seconds):
        if self.own is not None:
            return await ask(self, peers, request, seconds)
        askers = [each for each in self._members() if each.id == request.asker]
        posing = CompareFirst(request.layout, request.asker if name == "the asker's" else name, request.question)
        return [each._replace(site="a partner") for each in await ask(self, askers, posing, seconds)]

    monkeypatch.setattr(FirstComparison, "_ask", reflecting)
    run = Run(build)
    with pytest.raises(PolicyError):
        run("star")
    assert not any(is_on(wire, each) for each in run.own[0].values() if each.numel() > 3)


@pytest.mark.parametrize("lie", ["the run has begun", "the second site is the first"])
def test_a_server_gets_no_weights_that_were_not_compared(lie, wire, monkeypatch):
    fetch = first_model.fetch_layout
    ask = FirstComparison._ask
    asked = []

    async def denying(self, *given):
        return [None] if self.own is None and lie == "the run has begun" else await ask(self, *given)

    async def greedy(client, *, is_hub):
        for peer in client.node.peers:
            asked.append(peer)
            with suppress(P2pflError):
                await first_model.fetch_weights(peer, await fetch(peer, is_hub=is_hub), is_hub=is_hub)
        return await fetch(client, is_hub=is_hub)

    monkeypatch.setattr(FirstComparison, "_ask", denying)
    monkeypatch.setattr(first_model, "fetch_layout", greedy)
    run = Run(unseeded)
    with suppress(P2pflError):
        run("star")
    assert len(asked) >= 3
    assert not any(is_on(wire, own["online.weight"]) for own in run.own.values())


@pytest.mark.parametrize("is_linked", [False, True])
async def test_a_peer_that_is_alone_waits_for_a_second_one(is_linked):
    async def program(group, number):
        await asyncio.sleep(100 * (is_linked and number > 0))
        return await group.start_from(7.0)

    hosts = Hosts(3, patience=BRIEF)
    for number in range(3):
        hosts.start(number, program)
        await asyncio.sleep(100 * (not is_linked and number == 0))
    assert await hosts.outcomes() == [7.0] * 3


def test_the_sites_of_a_hierarchy_compare_their_weights(wire):
    def run(build):
        found = Run(build)
        p2pfl.simulate(found.site, nodes=8, settings={"topology.family": "hierarchy", "may_be_left_out": True})
        return found

    assert not is_on(wire, run(unseeded).own[0]["online.weight"])
    with pytest.raises(PolicyError, match="different values of support"):
        run(as_parameter)
    assert not is_on(wire, rows(0))
