"""Adders and contributors on bare nodes, without seats."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from fractions import Fraction
from random import Random

import pytest

from p2pfl.errors import AggregationAborted, ConfigError, CourseError
from p2pfl.journal.journal import Journal
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import Contributor, SumRules
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Summand
from p2pfl.sums.sum_record import SumRecord

IDS = [f"seat{number:07d}" for number in range(4)]
HUB = IDS[0]


async def any_list(sites, masked):
    pass


class Sites:
    """A hub, and sites that dial it. Site i answers with i + 1 times the length of the question."""

    def __init__(self, stack):
        self.stack, self.network, self.nodes, self.starts, self.asked = stack, MemoryNetwork(), {}, 0, []

    async def start(self, site):
        self.starts += 1
        transport = self.network.transport(site, signer=SimulatedSigner(site, str(self.starts)))
        node = Node(transport=transport, listen=site, peers=() if site == HUB else HUB)
        node.dispatch.expecting = True
        self.nodes[site] = await self.stack.enter_async_context(node)

    def contributor(self, site, topic="t", check=any_list, answer=None, asker=HUB):
        async def usual(question):
            value = (IDS.index(site) + 1) * len(question)
            return Summand({"n": [value]}, {"x": [value / 4]})

        async def tell(question):
            return question + site.encode()

        rules = SumRules(lambda peer_id: peer_id == asker, check)
        return Contributor("run", topic, self.nodes[site].transport.signer, rules, answer or usual, tell)

    def serve(self, *sites, **options):
        for site in sites:
            self.contributor(site, **options).serve(self.nodes[site])

    def adder(self, sites=IDS, topic="t", masked=True):
        return SumAdder(self.nodes[HUB], "run", topic, sites, masked=masked)

    def sending(self, peer, body):
        self.asked.append(body.tag)

    def received(self, peer, content):
        pass


@asynccontextmanager
async def started():
    async with asyncio.timeout(600), AsyncExitStack() as stack:
        sites = Sites(stack)
        for site in IDS:
            await sites.start(site)
        await sites.nodes[HUB].linked(3)
        await asyncio.sleep(1)
        sites.nodes[HUB].dispatch.tap = sites
        yield sites


@pytest.mark.parametrize("masked", [True, False])
async def test_each_sum_takes_one_request_once_keys_are_agreed(masked):
    async with started() as sites:
        sites.serve(*IDS)
        adder = sites.adder(masked=masked)
        for length in (1, 2, 3):
            total = await adder.total(b"q" * length)
            assert (total.counts["n"].tolist(), total.reals["x"]) == ([10 * length], [Fraction(10 * length, 4)])
        assert sites.asked == (["FetchSumKey"] * 3 + ["AddMasked"] * 9 if masked else ["AddPlain"] * 9)
        assert await adder.collect(b"?") == {site: b"?" + site.encode() for site in IDS}


async def test_a_lost_site_is_awaited_and_keys_are_agreed_again():
    async with started() as sites:
        sites.serve(*IDS)
        adder = sites.adder()
        await adder.total(b"q")
        await sites.nodes[IDS[2]].stop()
        adding = asyncio.create_task(adder.total(b"qq"))
        await asyncio.sleep(100)
        assert any(IDS[2][:10] in what for what, _ in sites.nodes[HUB].waits())
        await sites.start(IDS[2])
        await asyncio.sleep(100)
        assert not adding.done()
        sites.serve(IDS[2])
        assert (await adding).counts["n"].tolist() == [20]


async def test_topics_share_a_node_and_one_that_nobody_serves_is_awaited():
    async with started() as sites:
        sites.serve(*IDS)
        sites.serve(*IDS, topic="u")
        assert (await sites.adder().total(b"q")).counts["n"].tolist() == [10]
        assert (await sites.adder(IDS[1:], "u").total(b"q")).counts["n"].tolist() == [9]
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(30):
                await sites.adder(topic="v").total(b"q")


@pytest.mark.parametrize(("others", "masked"), [(IDS[1:], True), (IDS, False)])
async def test_a_site_answers_for_one_set_of_sites_even_after_a_restart(others, masked):
    async with started() as sites:
        journals = {site: Journal(SimulatedDisk(Random(0)), "run") for site in IDS}
        for restarted in (False, True):
            for site in IDS:
                contributor = sites.contributor(site)
                contributor.remember_in(journals[site], "rows")
                contributor.serve(sites.nodes[site])
            if not restarted:
                await sites.adder().total(b"q")
            with pytest.raises(AggregationAborted, match="another set of sites"):
                await sites.adder(others, masked=masked).total(b"q")
        assert (await sites.adder().total(b"q")).counts["n"].tolist() == [10]
        with pytest.raises(ConfigError, match="has changed"):
            sites.contributor(HUB).remember_in(journals[HUB], "other rows")


async def test_a_site_gives_one_answer_to_a_question():
    values = iter(range(999))

    async def changing(question):
        return Summand({"n": [next(values)]})

    async with started() as sites:
        sites.serve(*IDS, answer=changing)
        adder = sites.adder()
        for question in (b"a", b"a", *(b"%d" % other for other in range(20))):  # until the answer is not at hand
            await adder.total(question)
        with pytest.raises(AggregationAborted, match="answered this question"):
            await adder.total(b"a")


async def refuses(sites, masked):
    raise CourseError(f"{len(sites)} are too few")


async def too_large(question):
    return Summand(reals={"price": [1e60]})


async def other_columns(question):
    return Summand({"m": [1]}, {"x": [1.0]})


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"check": refuses}, "4 are too few"),
        ({"asker": IDS[1]}, "may not ask"),
        ({"answer": too_large}, "'price'"),
        ({"answer": other_columns}, "other columns"),
    ],
)
async def test_a_refusal_or_a_failure_names_the_site(options, words):
    async with started() as sites:
        sites.serve(*IDS[:3])
        sites.serve(IDS[3], **options)
        with pytest.raises(AggregationAborted, match=words) as raised:
            await sites.adder().total(b"q")
        assert raised.value.culprits == (IDS[3],)


async def test_two_sites_cannot_mask():
    async with started() as sites:
        with pytest.raises(ConfigError, match="at least 3"):
            sites.adder(IDS[:2])


@pytest.mark.slow
def test_sums_need_no_torch():
    program = "import sys, p2pfl.sums.exact.adder; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.smoke
@pytest.mark.parametrize("masked", [True, False])
async def test_a_history_travels_once_and_again_to_a_site_that_has_forgotten_it(masked):
    """The entries and the answers are too large for the head of a message."""
    history, sent = [bytes([number]) * 300_000 for number in range(3)], []

    def serve(sites, site):
        async def answer(question):
            return Summand({"n": [entry[0] + 1 for entry in contributor.history] * 20_000})

        (contributor := sites.contributor(site, answer=answer)).serve(sites.nodes[site])

    async with started() as sites:
        for site in IDS:
            serve(sites, site)
        sites.sending, adder = lambda peer, body: sent.append(body.bulk), sites.adder(masked=masked)
        for count, entries in [(1, 3), (3, 6), (2, 0), (3, 0), (3, 3)]:
            if (count, entries) == (3, 3):
                serve(sites, IDS[2])
            sent.clear()
            assert (await adder.total(b"q", history[:count])).counts["n"].tolist() == [4, 8, 12][:count] * 20_000
            assert sum(sent) // 300_000 == entries
        with pytest.raises(AggregationAborted, match="history"):
            await sites.adder(masked=masked).total(b"q", history[::-1])


@pytest.mark.parametrize(
    ("floors", "rows", "masked", "refusal"),
    [
        (SiteMinimums(needs_masks=True), 50, False, "masked"),
        (SiteMinimums(min_cohort=5), 50, True, "asks for 5"),
        (SiteMinimums(min_cohort=4, counts_server=False), 50, True, "asks for 5"),  # four and the adder
        (SiteMinimums(min_rows=10, forbids_single_rows=True), 9, False, "min_rows"),
        (SiteMinimums(sessions_per_hour=1), 50, True, "sessions_per_hour"),
    ],
)
async def test_a_sum_of_any_topic_passes_the_gate_of_the_site(floors, rows, masked, refusal):
    async def answer(question):
        return Summand({"n": [1]})

    async with started() as sites:
        sites.serve(*IDS)
        node = sites.nodes[IDS[1]]
        rules = SumRules(HUB.__eq__, floors=replace(floors, record=SumRecord()), rows=rows)
        Contributor("run", "t", node.transport.signer, rules, answer).serve(node)
        adder = sites.adder(masked=masked)
        if floors.sessions_per_hour:
            rules.floors.record.begin(0)
        with pytest.raises(CourseError, match=refusal):
            await adder.total(b"q")
