"""Hosts prepare their data together, and get the bytes that a simulation gets."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from random import Random

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.hosting.joining.offers import CourseText, fetch_course
from p2pfl.course.hosting.joining.pooled_statistics import JointPreparation, offer_data
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.trained_models.data_description import inputs_of
from p2pfl.data.expected_schema import kind_of
from p2pfl.errors import AggregationAborted, ConfigError, PolicyError, RemoteError, RunReplaced
from p2pfl.journal.journal import Journal
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import Sites, course, patients, take_seat
from tests.tables.sums.test_adder import HUB, IDS, started

pytestmark = pytest.mark.slow
TRAINS = {"course": {"server_trains": True}, "topology": {"n": 3}}


def tables(folder, seats):
    towns = {seat: ["Leprosarium"] * 2 + [f"Town {seat}"] * 58 for seat in seats}
    return {seat: patients(folder / f"{seat}.csv", town=towns[seat]) for seat in seats}


class Told(set):
    """The kinds of things that a node's messages have revealed."""

    def sending(self, peer, body):
        self.add(body.reveals)

    def received(self, peer, content):
        pass


async def enrol(stack, sites, **sources):
    """Enrol the hub and these sites at once. A source may be a pair of data and options."""
    tasks, sites.told = {}, {}
    async with asyncio.TaskGroup() as group:
        for name, source in sources.items():
            data, options = source if isinstance(source, tuple) else (source, {})
            node = await stack.enter_async_context(sites.node(name))
            node.dispatch.tap = sites.told[name] = Told()
            tasks[name] = group.create_task(sites.enrol(node, data, **options))
    return {name: task.result() for name, task in tasks.items()}


@pytest.mark.parametrize(
    ("settings", "seats", "sums"),
    [
        (TRAINS, (0, 1, 2), Reveals.MASKED_SUMS),
        ({"course": {"privacy": "secagg", "evaluate": "none"}}, (1, 2, 3), Reveals.MASKED_SUMS),
        ({"course": {"name": "dpsgd"}, "topology": {"n": 3}}, (0, 1, 2), Reveals.MASKED_SUMS),
        ({"course": {"evaluate": "clients"}, "topology": {"n": 3}}, (1, 2), Reveals.PLAIN_SUMS),
    ],
)
async def test_hosts_agree_with_the_simulation(tmp_path, settings, seats, sums):
    files = tables(tmp_path, seats)
    config = course(f"{tmp_path}/{{seat}}.csv", **settings)
    sources = {"hub": ""} | {f"site{seat}": (files[seat], {"seat": seat}) for seat in seats if seat}
    async with AsyncExitStack() as stack:
        hosts = await enrol(stack, sites := Sites(tmp_path, config), **sources)
        simulated = prepare(config)
        for host in hosts.values():
            seat = host.kept.mark.seat
            assert kind_of(host.setup.dataset) == kind_of(simulated.dataset)
            assert seat not in seats or torch.equal(host.setup.dataset.x, simulated.shards[seat].dataset.x)
        assert simulated.dataset.features[2:] == tuple(f"town=Town {seat}" for seat in seats)
        assert sites.told["site2"] & {Reveals.MASKED_SUMS, Reveals.PLAIN_SUMS} == {sums}
        assert not any("Leprosarium" in str(host.courier.course) for host in hosts.values())


async def test_late_and_restarted_sites_take_the_stored_figures(tmp_path):
    files = tables(tmp_path, range(4))
    sites = Sites(tmp_path, course(files[0], course={"min_clients": 2}))
    async with AsyncExitStack() as stack:
        first = kind_of((await enrol(stack, sites, hub="", a=files[1], b=files[2]))["a"].setup.dataset)
    assert first.rows == 96
    async with AsyncExitStack() as stack:
        again = await enrol(stack, sites, hub="", a=files[1], late=files[3])
        assert [kind_of(host.setup.dataset) for host in again.values()] == [first] * 3
        assert not again["late"].setup.dataset.x[:, 2:].any() and Reveals.DESCRIPTION not in sites.told["late"]


@pytest.mark.parametrize("fresh", [False, True])
async def test_a_waiting_site_outlasts_a_restart_of_the_hub(tmp_path, fresh):
    files = tables(tmp_path, range(3))
    sites = Sites(tmp_path, course(files[0], **TRAINS))
    async with sites.node("a") as a:
        joining = asyncio.create_task(sites.enrol(a, files[1]))
        async with sites.node("hub") as hub:
            await sites.found(hub)
            while not any("other sites" in what for what, _ in a.waits()):
                await asyncio.wait([joining], timeout=0.01)
        async with sites.node("hub") as hub, sites.node("b") as b:
            await sites.found(hub, fresh=fresh)
            if fresh:
                with pytest.raises(RunReplaced):
                    await joining
            else:
                hosts = [await sites.enrol(b, files[2]), await joining]
                assert {host.setup.dataset.pooled_rows for host in hosts} == {144}


async def test_a_site_that_has_left_is_not_awaited_in_the_sum(tmp_path):
    files = tables(tmp_path, range(4))
    sites = Sites(tmp_path, course(files[0], course={"min_clients": 2}))
    async with sites.node("hub") as hub, AsyncExitStack() as stack:
        founding = await sites.found(hub)
        async with sites.node("gone") as gone:
            leaving = asyncio.create_task(sites.enrol(gone, files[1]))
            while not any("gather the statistics" in what for what, _ in gone.waits()):
                await asyncio.wait([leaving], timeout=1)
            leaving.cancel()
            await asyncio.wait([leaving])
        await enrol(stack, sites, a=files[2], b=files[3])
        assert (await founding).setup.dataset.pooled_rows == 96


async def test_a_site_fits_its_own_export_and_keeps_how(tmp_path):
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), topology={"n": 2}))
    own = tmp_path / "a.csv"
    rows = (f"{n or ''},120,P{n},{('ILL', 'Well')[n % 2]}\n" for n in range(40))
    own.write_text("Years,PRESSURE,name,Diagnosis\n" + "".join(rows))
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = asyncio.create_task(sites.enrol(hub))
        data = LocalData(str(own), missing="fill")
        with pytest.raises(ConfigError, match=r"'Years'.*--column age=YOURS"):
            await sites.enrol(a, data)
        with pytest.raises(PolicyError, match="'years'"):
            await sites.enrol(a, data, column=("age=years",), columns=("age", "pressure", "diagnosis"))
        site = await sites.enrol(a, data, column=("age=years",))
        assert site.setup.dataset.features == (await founding).setup.dataset.features == ("age", "pressure")
        assert site.setup.dataset.y[:2].tolist() == [0, 1] and site.setup.dataset.x[0, 0].abs() < 1e-6
        assert inputs_of(site.setup, site.export)["whole"].own.names == {"age": "years"}


async def test_the_hub_does_not_wait_for_code_that_reads_its_own_data(tmp_path):
    file = patients(tmp_path / "hub.csv")
    data = {"label": "age", "task": "regression"}
    sites = Sites(tmp_path, course(file, topology={"n": 2}, data=data))
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = asyncio.create_task(sites.enrol(hub))
        draft = await fetch_course(a, print)
        with pytest.raises(RemoteError, match="seat"):
            await offer_data(a, draft, None)
        await take_seat(a, draft)
        kind = (await offer_data(a, draft, None)).kind
        assert kind == kind_of((await founding).setup.dataset) and kind.scaling and kind.label_scale is None


@pytest.mark.parametrize(("names", "masked"), [("a", False), ("abc", False), ("abh", True)])
async def test_a_secure_course_gives_no_sum_that_singles_a_site_out(tmp_path, names, masked):
    files = tables(tmp_path, range(5))
    sites = Sites(tmp_path, course(files[0], course={"privacy": "secagg", "server_trains": True}, topology={"n": 5}))
    async with AsyncExitStack() as stack:
        nodes = {name[0]: await stack.enter_async_context(sites.node(name)) for name in ("hub", "a", "b", "c")}
        data = zip(nodes.values(), ("", *list(files.values())[1:]), strict=False)
        tasks = [asyncio.create_task(sites.enrol(node, file, require="secure-sum")) for node, file in data]
        run = (await fetch_course(nodes["a"], print)).run
        with pytest.raises(AggregationAborted):
            await SumAdder(nodes["h"], run, "preparation", [nodes[name].id for name in names], masked=masked).total(b"")
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_a_misspelt_column_to_drop_is_no_column_to_use(tmp_path):
    file = patients(tmp_path / "t.csv")
    sites = Sites(tmp_path, course(file, data={"drop": ["presure"]}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        with pytest.raises(ConfigError, match=r"data\.drop.*presure"):
            await sites.enrol(hub)
        sites.config = course(file)
        await sites.found(hub)
        with pytest.raises(ConfigError, match=r"--data\.drop.*presure"):
            await sites.enrol(a, LocalData(file, drop=("presure",)))


@pytest.mark.smoke
@pytest.mark.parametrize("differing", ["nothing", "course", "outline"])
async def test_a_hub_that_hands_out_different_drafts_gets_a_random_total(tmp_path, differing):
    dataset = prepare(course(patients(tmp_path / "t.csv"))).dataset
    kind = kind_of(dataset)
    draft = CourseText("", "hash", HUB, "run", data=kind)
    changes = {"nothing": {}, "course": {"hash": "other"}, "outline": {"data": replace(kind, dates=("age",))}}
    async with started() as sites:
        for site, node in sites.nodes.items():
            given = draft if site == IDS[1] else replace(draft, **changes[differing])
            journal = Journal(SimulatedDisk(Random(0)), "run")
            await JointPreparation(node, given, 10, is_masked=True).contribute(dataset, journal, SiteMinimums())
        total = await sites.adder(topic="preparation").total(b"")
    assert {abs(value) < 1e12 for values in total.reals.values() for value in values} == {differing == "nothing"}
