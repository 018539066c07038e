"""A large sum travels in pieces, within one buffer of each member, and survives the same faults as any other."""

import asyncio
import gc
import tracemalloc
from collections import Counter

import numpy as np
import pytest

from p2pfl.consensus import replica
from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.crypto.masks import CHUNK_ENTRIES
from p2pfl.errors import ImpossibleValue
from p2pfl.peer_protocol.calls.call import CallVector
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.sums.masked import member
from p2pfl.sums.sliced import pieces, slicing, space
from p2pfl.sums.sliced.messages import MOST_PIECE_WORDS, FetchPiece, MaskedPiece
from p2pfl.sums.sliced.pieces import PieceSlicer
from p2pfl.sums.sliced.recipe import Slice
from p2pfl.sums.trees import flat
from p2pfl.sums.vectors import hash_of, tensors_of
from p2pfl.system import cores
from tests.peer_protocol.members import Hosts, consenting, once, until

pytestmark = pytest.mark.slow
WEIGHTS = 2 * CHUNK_ENTRIES + 1000
MEMBERS = 4


@pytest.fixture(autouse=True)
def discarded(monkeypatch):
    """Makes every sum large, and spoils the memory that is given up. Gives the sizes of that."""

    def spoil(buffer, start, stop):
        np.frombuffer(buffer, np.uint8)[start:stop] = 77
        sizes.append(stop - start)

    sizes = []
    monkeypatch.setattr(space, "discard", spoil)
    monkeypatch.setattr(space, "_PAGE_WORDS", CHUNK_ENTRIES)
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(pieces, "IN_PIECES_FROM", 1)
    monkeypatch.setattr(pieces, "_WINDOW", 1)
    monkeypatch.setattr(pieces, "_WORDS_UNDER_WAY", 0)
    monkeypatch.setattr(flat, "LARGE_BYTES", 1)
    monkeypatch.setattr(replica, "_HUGE_BYTES", WEIGHTS)
    return sizes


@pytest.fixture
def remade(monkeypatch):
    """The hashes of the masked updates that were made again."""

    async def noted(*given):
        words, digest = await remake(*given)
        hashes.append(digest)
        return words, digest

    hashes = []
    remake = member._remade
    monkeypatch.setattr(member, "_remade", noted)
    return hashes


def training(models=None, **options):
    """Member n adds 1 + n to its weights. The program gives the change of each round, and its number of members."""

    async def program(group, number):
        model = {"w": np.linspace(1, 2, WEIGHTS, dtype=np.float32)}
        if models is not None:
            models[number] = model
        rounds = []
        async for round in group.rounds(model, 2, **options):
            before = model["w"].copy()
            await asyncio.sleep(10)
            model["w"] += 1 + number
            await round.average()
            change = model["w"] - before
            assert np.ptp(change) < 1e-4
            rounds.append((round_to_digits(change[0]), len(group.contributors)))
        return rounds

    return program


def round_to_digits(number):
    return round(float(number), 3)


def mean_without(*dead):
    return round_to_digits(np.mean([1 + number for number in range(MEMBERS) if number not in dead]))


def on_piece(monkeypatch, act):
    """Pass each piece that has come through `act(slicer, peer, request, piece)`."""

    async def asking(slicer, peer, request):
        reply = await ask(slicer, peer, request)
        return await act(slicer, peer, request, reply) if isinstance(request, FetchPiece) else reply

    ask = PieceSlicer.ask
    monkeypatch.setattr(PieceSlicer, "ask", asking)


def number_of(node):
    return int(node.name.removeprefix("host"))


async def test_a_member_holds_one_buffer_beside_its_model_and_the_common_state(monkeypatch, discarded, remade):
    def note():
        models.append(tracemalloc.get_traced_memory()[0] / (4 * weights) / MEMBERS)

    async def on_the_way(slicer, peer, request, piece):
        note()
        return piece

    async def before_the_result(go_on):
        note()
        return await go_on()

    async def program(group, number):
        model = {"w": np.ones(weights, np.float32)}
        async for round in group.rounds(model, 2):
            await asyncio.sleep(10)
            model["w"] += 1 + number
            await round.average()
        return float(model["w"].mean())

    weights = 1
    await Hosts(MEMBERS).run(program)  # It loads the modules, whose memory must not count.
    weights = 15 * CHUNK_ENTRIES
    models = []
    monkeypatch.setattr(pieces, "_FEWEST_ROWS", 48)
    on_piece(monkeypatch, on_the_way)
    once(monkeypatch, Commits, "result", before_the_result)
    gc.disable()  # it runs too rarely to free a model that a cycle holds
    tracemalloc.start()
    try:
        assert await Hosts(MEMBERS).run(program) == [pytest.approx(6)] * MEMBERS
    finally:
        tracemalloc.stop()
        gc.enable()
    assert 3 < max(models) < 3.25
    assert sum(discarded) / (4 * weights) / MEMBERS == pytest.approx(2, abs=0.001)  # for the results
    assert not remade


@consenting
@pytest.mark.pairings
@pytest.mark.parametrize("is_sum", [False, True], ids=["of its update", "of the sum"])
@pytest.mark.parametrize("seat", [0, 2], ids=["leader", "follower"])
async def test_a_member_dies_between_two_pieces(monkeypatch, remade, seat, is_sum):
    async def kill(slicer, peer, request, piece):
        if peer.seat == seat and bool(request.slice.addends) == is_sum and not dead:
            dead.append(number_of(peer))
            hosts.tasks.pop(dead[0]).cancel()
        return piece

    dead = []
    hosts = Hosts(MEMBERS, latency=0.05)
    on_piece(monkeypatch, kill)
    assert await hosts.run(training()) == [[(mean_without(*dead), 3)] * 2] * 3
    assert len(remade) == (3 if seat else 0)  # the next leader begins a new session


@consenting
@pytest.mark.smoke
async def test_a_value_that_has_changed_is_not_given_out_under_the_same_masks(monkeypatch, remade):
    async def kill(slicer, peer, request, piece):
        if peer.seat == 2 and not changed:
            changed.extend(number for number, node in hosts.nodes.items() if node.seat == 1)
            models[changed[0]]["w"] += 0.5
            hosts.tasks.pop(number_of(peer)).cancel()
        if not remade:
            first.add(request.slice.hash)
        elif set(remade) - first and peer.seat == 1 and not request.slice.addends and request.slice.hash in first:
            late.append(request)
        return piece

    changed, late, first, models = [], [], set(), {}
    hosts = Hosts(5, latency=0.05)
    on_piece(monkeypatch, kill)
    outcomes = await hosts.run(training(models))
    assert outcomes == [outcomes[0]] * 4
    assert len(set(remade) - first) == 1 and not late


async def test_a_garbled_piece_is_not_added(monkeypatch):
    async def garble(slicer, peer, request, piece):
        if garbled or peer.node.seat != 2:
            return piece
        garbled.append(request)
        return MaskedPiece(tensors_of(np.frombuffer(piece.words.buffers[0], "<u4") ^ np.uint32(1 << 20)))

    garbled = []
    hosts = Hosts(MEMBERS)
    on_piece(monkeypatch, garble)
    assert await hosts.run(training()) == [[(2.5, 4)] * 2] * 4
    assert garbled and not hosts.troubles


@pytest.mark.smoke
async def test_only_the_missing_slice_of_a_sum_comes_from_the_leader(monkeypatch):
    async def only_to_the_leader(slicer, node, wanted, cuts):
        return (
            None if wanted.addends and wanted.seat == 3 != node.seat != 0 else await fetch(slicer, node, wanted, cuts)
        )

    async def count(slicer, peer, request, piece):
        if request.slice.seat != peer.seat:
            passed_on[request.slice.seat] += 1
        return piece

    passed_on = Counter()
    fetch = PieceSlicer._fetch
    monkeypatch.setattr(PieceSlicer, "_fetch", only_to_the_leader)
    on_piece(monkeypatch, count)
    hosts = Hosts(MEMBERS)
    assert await hosts.run(training()) == [[(2.5, 4)] * 2] * 4
    assert set(passed_on) == {3} and not hosts.troubles


@consenting
@pytest.mark.smoke
@pytest.mark.parametrize("momentum", [0, 0.5])
async def test_the_next_leader_finishes_a_sum_of_which_only_the_result_is_left(monkeypatch, momentum):
    async def die(go_on):
        await go_on()
        hosts.tasks.pop(hosts.leader).cancel()
        await asyncio.Event().wait()

    async def watched(session, *given):
        await take_over(session, *given)
        results.append(session.result)

    results = []
    take_over = FinishableSum.take_over
    monkeypatch.setattr(FinishableSum, "take_over", watched)
    once(monkeypatch, replica, "collect_witnesses", die)
    hosts = Hosts(MEMBERS)
    outcomes = await hosts.run(training(momentum=momentum))
    assert [rounds[0] for rounds in outcomes] == [(2.5 * (1 + momentum), 4)] * 3
    assert len(results) == 1 and results[0] is not None


async def test_a_leader_that_has_decoded_wrongly_is_refused_and_its_sum_is_finished(monkeypatch):
    async def faulty(commits, *given):
        made = await result(commits, *given)
        if not spoilt:
            spoilt.append(made)
            made.content[100] ^= 1
        return made

    spoilt = []
    result = Commits.result
    monkeypatch.setattr(Commits, "result", faulty)
    assert await Hosts(MEMBERS).run(training()) == [[(2.5, 4)] * 2] * 4


@consenting
@pytest.mark.smoke
async def test_a_model_that_its_program_has_taken_back_is_not_added(monkeypatch):
    async def program(group, number):
        model = {"w": np.zeros(WEIGHTS, np.float32)}
        async for round in group.rounds(model, 1):
            model["w"] += 1 + number
            calls[group.node.seat] = number, asyncio.create_task(round.average())
            await asyncio.wait([calls[group.node.seat][1]])
            if calls[group.node.seat][1].cancelled():
                model["w"] -= 0.5
                await asyncio.sleep(100)
        return round_to_digits(model["w"][0])

    async def cancelling(vector, ranges):
        made = await encoding(vector, ranges)
        if vector.node.seat == 2:
            calls[2][1].cancel()
            await asyncio.sleep(0.1)
        return made

    calls = {}
    encoding = CallVector.encoding
    monkeypatch.setattr(CallVector, "encoding", cancelling)
    assert await Hosts(MEMBERS).run(program) == [mean_without(calls[2][0])] * MEMBERS


@consenting
async def test_a_state_does_not_stay_for_a_newcomer_that_has_it():
    async def program(group, number):
        model = {"w": np.zeros(WEIGHTS, np.float32)}
        async for round in group.rounds(model, 4):
            await asyncio.sleep(10)
            states = group._open_entry().program.member.commits.replica._held.values()
            held.append(sum(map(replica._is_huge, states)))
            model["w"] += 1
            await round.average(weight=number < 3)

    held = []
    hosts = Hosts(3)
    for number in range(3):
        hosts.start(number, program)
    await until(lambda: len(held) == 3)
    await asyncio.sleep(3)
    hosts.start(3, program, peers=["host0"])
    assert await hosts.outcomes() == [None] * 4
    assert set(held) == {1}


@pytest.mark.smoke
def test_words_that_are_being_sent_stay_and_none_is_read_twice(discarded):
    words = space.WordSpace(np.frombuffer(memoryview(bytearray(4 * WEIGHTS)), "<u4"))
    sending = words.lend(5, 10)
    total = space.VanishingSum(words.words, words)
    total[0:WEIGHTS]
    assert sum(discarded) == 4 * (WEIGHTS - CHUNK_ENTRIES) and not sending.any()
    with pytest.raises(RuntimeError, match="read twice"):
        total[0:1]


@pytest.mark.smoke
@pytest.mark.parametrize(("start", "stop"), [(9, 20), (20, 20), (10, 11 + MOST_PIECE_WORDS), (10**7, 10**7 + 1)])
def test_a_piece_is_short_and_within_its_slice(start, stop):
    with pytest.raises(ImpossibleValue):
        FetchPiece(Slice(0, "00", 10, 10**7), start, stop)


async def test_members_on_several_threads_give_up_each_word_once_and_hash_each_slice_once(monkeypatch, discarded):
    async def counted(vector):
        hashed.append(len(vector))
        return await hash_of(vector)

    hashed = []
    monkeypatch.setattr(cores, "threads_for", lambda numel: 3)
    monkeypatch.setattr(cores, "_BATCH_STEPS", 1)
    monkeypatch.setattr(pieces, "hash_of", counted)
    monkeypatch.setattr("p2pfl.sums.sliced.slicer.hash_of", counted)
    results = await Hosts(MEMBERS).run(training())
    assert list(results) == [[(mean_without(), MEMBERS)] * 2] * MEMBERS
    assert 4 * sum(hashed) == sum(discarded) > 0
