"""A comparison of first weights answers only members, and only a few guesses."""

import json
from types import SimpleNamespace

import numpy as np

from p2pfl.crypto.equality import EqualityTest
from p2pfl.script.backend import first_comparison
from p2pfl.script.backend.first_comparison import CompareFirst, FirstComparison
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.sums.trees.flat import FlatTree


async def test_a_member_gets_sixteen_guesses_and_a_stranger_none(monkeypatch):
    monkeypatch.setattr(first_comparison, "signer_of", lambda _: SimpleNamespace(draw=lambda size: b"k" * size))
    member, stranger = SimpleNamespace(id="member"), SimpleNamespace(id="stranger")
    flat = FlatTree.of({"counts": np.array([7, 13])})
    comparison = FirstComparison(None, lambda: [member])
    comparison.own = FirstTensors(flat.layout, flat.content, (), None)
    guess = CompareFirst(flat.layout.digest, [(0, EqualityTest(b"guess", b"g" * 32).point)])
    assert (await comparison.answer(guess, stranger)).sites == b"[]"
    assert [len(json.loads((await comparison.answer(guess, member)).sites)) for _ in range(18)] == [1] * 16 + [0] * 2
