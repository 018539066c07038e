"""FedGCN's exchange between hosts with files of their own, on virtual time."""

import asyncio
from contextlib import AsyncExitStack

import msgspec
import numpy as np
import pytest

from p2pfl.course.build import prepare
from p2pfl.course.building.fedgcn import with_neighbour_sums
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.disclosures import barred
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.data.graphs.neighbour_sums import NeighbourTerms
from p2pfl.errors import CourseError
from p2pfl.privacy.policy import Policy
from p2pfl.rounds import neighbour_sums
from p2pfl.rounds.neighbour_sums import NeighbourSite
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites
from tests.data.graphs.kit import graph_course, site_files

NAMES = ("hub", "a", "b", "c")


def course(source="site.npz", edges="neighbours", **more):
    return graph_course(data={"source": source}, partition={"scheme": "own", "edges": edges}, course=more)


async def exchange(sites, name, source, stores, end):
    """One host: it joins, gets its sums, and serves the others until the end."""
    seat = NAMES.index(name)
    async with sites.node(name) as node:
        enrolled = await sites.enrol(node, source if seat else "", seat=seat)
        setup = await with_neighbour_sums(node, enrolled.setup, seat, enrolled.kept.journal)
        stores[seat] = setup.shards[seat].dataset.store if setup.shards else None
        await end.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("edges", "restarted", "server_trains"),
    [("sums", "", True), ("neighbours", "", False), ("neighbours", "a", False), ("neighbours", "hub", False)],
)
async def test_hosts_get_the_graphs_of_their_simulation(tmp_path, monkeypatch, edges, restarted, server_trains):
    monkeypatch.setattr(neighbour_sums, "_PAGE", 24)
    monkeypatch.setattr(neighbour_sums, "_NUMBERS", 40)
    site_files(tmp_path, 4, first=0)
    source = site_files(tmp_path, 3 + server_trains, first=1 - server_trains)
    config = course(source, edges, server_trains=server_trains)
    sites, stores, end, totals, halfway = (
        Sites(tmp_path, config, single_rows=True),
        {},
        asyncio.Event(),
        [],
        asyncio.Event(),
    )
    total = SumAdder.total

    async def overheard(adder, question):
        totals.append((msgspec.msgpack.decode(question), found := await total(adder, question)))
        if len(totals) == 9:
            halfway.set()
        await asyncio.sleep(0.1)
        return found

    monkeypatch.setattr(SumAdder, "total", overheard)
    async with asyncio.timeout(600), asyncio.TaskGroup() as group:
        hosts = {name: group.create_task(exchange(sites, name, source, stores, end)) for name in NAMES}
        if restarted:
            await halfway.wait()
            hosts[restarted].cancel()
            await asyncio.wait([hosts[restarted]])
            group.create_task(exchange(sites, restarted, source, stores, end))
        while len(stores) < len(NAMES):  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(1)
        end.set()
    for seat, shard in prepare(config).shards.items():
        for name in ("x", "edge_index", "degrees"):
            assert getattr(stores[seat], name).equal(getattr(shard.dataset.store, name))
    seen = np.concatenate([found.counts["neighbours"] for asked, found in totals if asked["stop"]])
    assert np.abs(seen).min() > 2**32, "the adder sees only random numbers"


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [{"seat": 0}, {"ids": [2, 1]}, {"stop": 9}, {"ids": list(range(9000))}])
async def test_a_site_refuses_a_question_that_does_not_fit(tmp_path, wrong):
    source = site_files(tmp_path, 4, first=0)
    sites = Sites(tmp_path, course(source), single_rows=True)
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(sites.node(name)) for name in NAMES]
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(sites.enrol(node, source if at else "", seat=at)) for at, node in enumerate(nodes)
            ]
        for seat, node in enumerate(nodes):
            enrolled = tasks[seat].result()
            if seat:
                terms = NeighbourTerms(enrolled.setup.dataset.store, neighbours=True)
                NeighbourSite(node, enrolled.kept.journal, terms, seat, range(1, 4))
        adder = SumAdder(nodes[0], enrolled.kept.mark.run, "neighbours", [each.id for each in nodes[1:]], masked=True)
        question = {"seat": 1, "page": "", "ids": [1, 2], "start": 0, "stop": 8}
        await adder.total(msgspec.msgpack.encode(question))
        with pytest.raises(CourseError, match="does not fit"):
            await adder.total(msgspec.msgpack.encode(question | wrong))


@pytest.mark.parametrize(
    ("policy", "facts", "binding"),
    [
        (Policy(), SiteFacts(), ["unmasked", "single_rows"]),
        (Policy(unmasked=True, min_rows=2), SiteFacts(), []),
        (Policy(unmasked=True, min_rows=3), SiteFacts(), ["min_rows"]),
        (Policy(unmasked=True, single_rows=True), SiteFacts(own_code=True), ["own code"]),
    ],
)
def test_the_policy_decides_about_the_sums(policy, facts, binding):
    assert [each.rule for each in breaches(policy, terms_of(course()), facts) if each.binding] == binding


def test_a_secure_sum_of_updates_does_not_cover_them():
    policy = Policy(require="secure-sum", single_rows=True)
    found = [breaches(policy, terms_of(course(edges=each, privacy="secagg")), SiteFacts()) for each in ("own", "sums")]
    assert [[each.rule for each in some] for some in found] == [[], ['require = "secure-sum"']]


def test_ids_leave_only_in_a_course_with_sums():
    own, sums = (terms_of(course(edges=edges)) for edges in ("own", "sums"))
    assert Reveals.NODE_IDS in barred(Policy(), own) - barred(Policy(), sums)
    assert sums.weaker_than(own, 10) == ["partition.edges"]
