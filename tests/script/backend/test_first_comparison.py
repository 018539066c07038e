"""A comparison of first weights tolerates rounding, answers only members, and checks only a few guesses."""

import json
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from p2pfl.crypto.equality import EqualityTest
from p2pfl.script.backend import first_comparison
from p2pfl.script.backend.first_comparison import CompareFirst, FirstComparison, FirstQuestion, ViaHub
from p2pfl.script.backend.first_sketch import TensorSketch
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.sums.trees.flat import FlatTree

MEMBER = SimpleNamespace(id="member")


@pytest.fixture(autouse=True)
def without_signers(monkeypatch):
    monkeypatch.setattr(first_comparison, "signer_of", lambda _: SimpleNamespace(draw=lambda size: b"k" * size))


def site(name, count):
    flat = FlatTree.of({"counts": np.array([count, 13])})
    comparison = FirstComparison(SimpleNamespace(id=name), lambda: [MEMBER])
    comparison.own = FirstTensors(flat.layout, flat.content, (), None)
    return comparison


async def answers(comparison, tensors, peer=MEMBER):
    question = FirstQuestion(dict.fromkeys(tensors, 0), [(tensors, EqualityTest(peer.id, b"guess", b"g" * 32).point)])
    request = CompareFirst(comparison.own.layout.digest, peer.id, msgspec.json.encode(question))
    return len(json.loads((await comparison.answer(request, peer)).sites))


async def test_a_member_gets_few_guesses_and_a_stranger_none():
    comparison = site("north", 7)
    assert await answers(comparison, [0], SimpleNamespace(id="stranger")) == 0
    assert await answers(comparison, [1]) == 0
    assert [await answers(comparison, [0]) for _ in range(50)] == [1] * 48 + [0] * 2


def relay_to(guesses):
    """Stands in for a hub that answers for sites with these names and counts."""

    async def guessing(peers, request, seconds):
        question = msgspec.json.decode(request.question, type=FirstQuestion)
        sites = [site(*each) for each in guesses]
        return [await each._own_answer(each.own, question, request.asker) for each in sites]

    return guessing


async def test_a_sites_own_answer_counts_as_none():
    asker = site("north", 7)
    asker._ask = relay_to([("north", 7)])
    found = await asker.compare([0], ViaHub(MEMBER, 2))
    assert found.unequal == {0} and not found.is_answered


@pytest.mark.parametrize(
    ("guesses", "is_proven"),
    [
        ([("south", 6), ("west", 7)], True),
        ([("south", 7), ("south", 6)], False),
        ([("south", 5), ("west", 6), ("invented", 7)], False),
    ],
)
async def test_a_hub_gets_one_guess_for_each_site(guesses, is_proven):
    asker = site("north", 7)
    asker._ask = relay_to(guesses)
    assert (await asker.compare([0], ViaHub(MEMBER, 2))).unequal == (set() if is_proven else {0})


def are_equal(one, other):
    own, theirs = (TensorSketch(np.float32(each).ravel(), "f32") for each in (one, other))
    return own.on(own.grid) == theirs.on(own.grid)


def test_rounding_never_makes_a_difference():
    rng = np.random.default_rng(0)
    assert are_equal([1.0], [0.99999994])
    for size in rng.integers(1, 100, 300):
        values = rng.normal(size=size) * 10 ** rng.uniform(-6, 6)
        assert are_equal(values, values * (1 + 1e-6 * rng.normal(size=size)))


def test_other_values_do():
    rng = np.random.default_rng(0)
    table = rng.normal(size=(4096, 8))
    shares = rng.dirichlet(np.ones(8), (2, 32))
    one_row = np.vstack([table[:-1], table[:1]])
    pairs = [shares, (table, -table), (table, 1.01 * table), (table, np.roll(table, 1024, 0)), (table, one_row)]
    pairs += [([-np.inf, 1], [-np.inf, 2]), ([-np.inf, 1], [0, 1]), ([0], [1]), ([731, 12], [731, 13])]
    assert not any(are_equal(*pair) for pair in pairs)
