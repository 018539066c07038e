"""An adder with changed code tries to read the sums of one site, from the real roles of the others."""

import asyncio
from dataclasses import replace

import msgspec
import pytest

from p2pfl.errors import AggregationAborted, JournalError, RemoteError
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import scope_of
from p2pfl.sums.exact.messages import AddMasked, FetchSumKey, PosedQuestion
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import PairMasks, SignedKey, SiteList, Summand
from p2pfl.tables.methods.questions import AskedColumn, Enquiry
from p2pfl.tables.sums.engine import TableNode
from tests.tables.sums.test_adder import IDS, started
from tests.tables.sums.test_engine import setup_of, world_of

MADE_UP = "seat0000009"


def cheated(setup, cheat, monkeypatch, roles=None):
    """The result of `cheat`, which seat 0 runs in place of the method. It asks before any honest peer does."""

    async def play():
        async def add(role, node, adder, sites):
            if node.seat == 0:
                found.set_result(await cheat(node, adder))
            await asyncio.Event().wait()

        monkeypatch.setattr(TableNode, "add", add)
        found = asyncio.Future()
        running = asyncio.create_task(world_of(setup, roles).run(lambda *event: None))
        (first,), _ = await asyncio.wait([found, running], return_when=asyncio.FIRST_COMPLETED)
        running.cancel()
        await asyncio.wait([running])
        return first.result()

    return run_virtual(play())


def question(stage="counts", column=None, **fields):
    columns = [column or AskedColumn(name="salary")]
    return bytes(4) + msgspec.msgpack.encode(Enquiry(stage=stage, min_rows=10, columns=columns, **fields))


def with_own_keys_for(others):
    """A cheat: whether seat 1 answers for a list in which the adder has made all other keys."""

    async def cheat(node, adder):
        await asyncio.sleep(1)
        site, run = node.at(1), adder._run
        key = await site.ask(FetchSumKey(run, "course"))
        scope = scope_of(run, "course")
        adverts = [PairMasks(scope, SimulatedSigner(each)).advert for each in others]
        adverts.append(SignedKey(site.id, key.key, key.signature))
        listed = SiteList(scope, sorted(adverts, key=lambda each: each.peer))
        request = AddMasked(run, "course", PosedQuestion(question()).wrapped(), 1, listed.digest, listed.adverts)
        try:
            return bool((await site.ask(request)).words)
        except RemoteError:
            return False

    return cheat


@pytest.mark.parametrize("family", ["full", "star"])
def test_a_peer_cannot_make_up_a_site_and_a_server_without_rows_is_none(family, monkeypatch):
    assert not cheated(setup_of(family), with_own_keys_for([IDS[0], MADE_UP]), monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("has_allow_list", [False, True])
def test_only_an_allow_list_keeps_a_server_from_making_up_sites(has_allow_list, monkeypatch):
    async def cheat(node, adder):
        monkeypatch.setattr(type(node.transport), "admits", lambda _, site: site in IDS or not has_allow_list)
        return await with_own_keys_for([IDS[0], MADE_UP])(node, adder)

    assert cheated(setup_of(server_trains=True), cheat, monkeypatch) != has_allow_list


@pytest.mark.slow
def test_sites_with_different_courses_give_a_random_total(monkeypatch):
    """Only seat 1 groups its rows by town, so the others add zeros for Ulm."""

    def roles(seat, compute):
        by = "town" if seat == 1 else "salary"
        return setup_of(by=by).roles(seat, compute, floors=SiteMinimums(terms=by))

    async def cheat(node, adder):
        return await adder.total(question(groups=["Ulm"], rest=False))

    assert min(abs(cheated(setup_of(), cheat, monkeypatch, roles).counts["salary"])) > 10**6


async def test_different_questions_give_a_random_total(monkeypatch):
    ask = SumAdder._ask

    async def steering(adder, site, request):
        if isinstance(request, AddMasked) and site != IDS[1]:
            request = replace(request, question=PosedQuestion(b"").wrapped())  # its answer is 0
        return await ask(adder, site, request)

    monkeypatch.setattr(SumAdder, "_ask", steering)
    async with started() as sites:
        sites.serve(*IDS)
        assert abs((await sites.adder().total(b"q")).counts["n"][0]) > 10**6


def test_an_adder_can_provoke_one_overflow_at_a_site_and_gets_no_new_answer_after_it(monkeypatch):
    """The unit at which it happens shows how large that site's values are. This much still leaks."""

    async def cheat(node, adder):
        answered = []
        for unit in (1.0, 2.0**-60, 2.0, 1.0):
            try:
                await adder.total(question("products", AskedColumn(name="salary", mean=0.0, unit=unit)))
                answered.append(unit)
            except AggregationAborted:
                await asyncio.sleep(1)
        return answered

    assert cheated(setup_of(), cheat, monkeypatch) == [1.0, 1.0]


async def test_a_site_goes_on_once_it_can_answer_the_question_that_failed():
    failures = [JournalError("the disk is full")]

    async def answer(question):
        if failures:
            raise failures.pop()
        return Summand({"n": [1]})

    async with started() as sites:
        sites.serve(*IDS, answer=answer)
        adder = sites.adder(IDS[1:])
        with pytest.raises(AggregationAborted):
            await adder.total(b"a")
        for asked in (b"a", b"b"):
            assert (await adder.total(asked)).counts["n"].tolist() == [3]


async def test_two_runs_over_different_sites_show_their_difference():
    """Only the service of a study compares the sites of its jobs."""
    async with started() as sites:
        totals = []
        for chosen in (IDS, IDS[:3]):
            sites.serve(*chosen)  # as with --fresh
            totals.append((await sites.adder(chosen).total(b"q")).counts["n"][0])
        assert totals[0] - totals[1] == 4
