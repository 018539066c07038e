"""A member gathers a large sum in recycled memory, which may have held its plain value."""

import asyncio
import sys

import numpy as np
import pytest

from p2pfl.consensus.held_sums import HoldAndReveal, SumClosing
from p2pfl.errors import RequestOutdated
from p2pfl.node.flow.handling import patiently
from p2pfl.sums.encoding import Ring
from p2pfl.sums.sliced import pieces
from p2pfl.sums.sliced.checksums import KeptUpdate
from p2pfl.sums.sliced.messages import FetchPiece, SlicesAdded
from p2pfl.sums.sliced.parts import SlicePart, SumProof, signed_part
from p2pfl.sums.sliced.recipe import Addend, Slice
from p2pfl.sums.sliced.space import WordSpace
from p2pfl.sums.vectors import vector_hash, words_of
from tests.cheating import settings

pytestmark = pytest.mark.slow
ENTRIES = (1 << 22) + 1000  # enough to travel in pieces
FILLER = 7
SAMPLE = slice(1, 101)


class StallingAdder:
    """Serves a sum of two slices, and lets an outdated gathering go on between them."""

    def __init__(self, slices, proof, words):
        self.slices, self.proof, self.words = slices, proof, words
        self.outdated = self.gate = asyncio.Event()

    async def kept(self, _, wanted, cuts):
        request = sys._getframe(1).f_locals["request"]
        if isinstance(request, FetchPiece):
            if wanted not in self.slices:
                await patiently(asyncio.Future())
            elif wanted == self.slices[0]:
                self.outdated.set()
                await asyncio.sleep(0.5)
        elif wanted in self.slices and request.proof_from is None:
            await patiently(self.gate.wait())
            raise RequestOutdated("ask the leader")
        return SlicePart(self.words[:0], wanted.hash, None, self.proof.name, self.proof, space=WordSpace(self.words))


async def stalling_adder(node, size):
    words = np.full(size, FILLER, np.uint32)
    signed = await signed_part(node, KeptUpdate(words, "aa"), Slice(node.seat, "aa", 0, 1), (0, 1, size))
    proof = SumProof([Addend(node.seat, "aa", 1.0, node.id)], [signed.checksums])
    spans = (0, 1), (1, size)
    slices = tuple(Slice(node.seat, vector_hash(words[slice(*span)]), *span, proof.name) for span in spans)
    return StallingAdder(slices, proof, words)


def test_a_leader_gets_no_words_that_it_has_not_sent(monkeypatch):
    values, spaces, fetched = set(), set(), []

    def noted_space(words):
        spaces.add(words[SAMPLE].tobytes())
        return WordSpace(words)

    async def program(group, train):
        value = await train(await group.start_from(np.ones(ENTRIES, np.float32)))
        values.add(value[SAMPLE].tobytes())
        await group.sum(value)

    async def script(leader):
        node, slicer = leader.node, leader._commits.slicer
        victim = node.peer(leader.honest[0])
        leader.slicing.plan = lambda *_, **__: None
        session = await leader.shared(leader.honest)
        assert all(await session.mask([victim.id]))
        adder = await stalling_adder(node, slicer.size)
        slicer._kept = adder.kept
        rest = Slice(victim.seat, "00", 1, slicer.size, "x")
        decoys = [(Slice(node.seat, f"{number:02}", 0, 1, "x"), rest) for number in range(6)]  # they take idle memory
        for slices in (adder.slices, *decoys):
            await victim.tell(SlicesAdded(slices))
            await asyncio.sleep(0.3)
        adder.gate = asyncio.Event()
        closing = SumClosing(session.indices(), [], session.commitments, {}, {}, {})
        holding = asyncio.create_task(leader.ask(victim.id, HoldAndReveal(session.nonce, closing, None, adder.slices)))
        await asyncio.sleep(0.3)
        assert all(await session.reveal([victim.id]))  # this frees the plain value
        adder.gate.set()
        await holding
        if piece := await leader.ask(victim.id, FetchPiece(adder.slices[1], SAMPLE.start, SAMPLE.stop)):
            fetched.extend(words_of(piece.words, Ring(32), SAMPLE.stop - SAMPLE.start))

    monkeypatch.setattr(settings, "ENTRIES", ENTRIES)
    monkeypatch.setattr(pieces, "WordSpace", noted_space)
    settings.in_group(program, script, 4, True, monkeypatch)
    assert set(fetched) <= {FILLER}
    assert spaces and spaces.isdisjoint(values)
