"""Open courses with a server, on virtual time: clients join and leave while the rounds go on."""

import asyncio
from contextlib import suppress

import pytest

from p2pfl.cli.init import init_command
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.config import from_mapping, load_config
from p2pfl.course.hosting.options import host_command
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.node.events import AggregationFailed, RoundEnded, UpdateMissing
from p2pfl.rounds.server.round_rules import RoundRules
from p2pfl.sums.minimums import SiteMinimums
from tests.course.hosting.kit import Sites, course, patients
from tests.node.kit import until
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
CLOSED = (
    "hierarchical",
    "atc",
    "gcfl",
    "fts",
    "pfedhpo",
    "fedsage",
    "feddf",
    "fedgc",
    "pooled",
    "vertical-logistic",
    "statistics",
)
WITH_SERVER = [name for name, entry in CATALOGUE.items() if entry.kind in ("server", "personal") and name not in CLOSED]


def config(least=2, n=4, **settings):
    tables = {"topology": {"n": n, "open": True, "least": least}, "model": {"name": "logistic"}}
    return course(course={"rounds": 12, **settings}, data={"subsample": 0.1}, **tables)


class Slow(Inline):
    async def run(self, job):
        await asyncio.sleep(1)
        return await super().run(job)


class Open:
    """A hub, and clients that come and go. Seats are given by the hub, as on hosts."""

    def __init__(self, tmp_path, config):
        self.sites = Sites(tmp_path, config, may_be_left_out=True)  # an open course with masks needs that
        self.events, self.tasks, self.roles, self.nodes = [], {}, {}, {}

    async def _run(self, name, floors):
        async with self.sites.node(name) as node:
            self.nodes[name] = node
            enrolled = await self.sites.enrolment(node).enrol()
            mark, journal = enrolled.kept.mark, enrolled.kept.journal
            try:
                (self.roles[name],) = enrolled.setup.roles(mark.seat, Slow(), journal=journal, floors=floors)
                node.add(self.roles[name], enrolled.courier)
                if name == "hub":
                    node.observe(self)
                await node.members.announce(seat=mark.seat, run=mark.run, grant=mark.grant)
                await node.run()
            finally:
                enrolled.close()

    async def start(self, *names, floors=None):
        for name in names:
            self.roles.pop(name, None)
            self.tasks[name] = asyncio.create_task(self._run(name, floors))
            await until(lambda name=name: name in self.roles or self.tasks[name].done())

    async def stop(self, name):
        self.tasks[name].cancel()
        with suppress(asyncio.CancelledError):
            await self.tasks.pop(name)

    async def after(self, rounds):
        while len(self.updates) < rounds:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)

    async def end(self):
        async with asyncio.timeout(600):
            for task in self.tasks.values():
                await task
        assert all(self.roles[name].params.equal(self.roles["hub"].params) for name in self.tasks)

    def told(self, kind):
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def updates(self):
        return [event.participants for event in self.told(RoundEnded)]

    def push(self, event):
        self.events.append(event)

    def finish(self):
        pass


@pytest.mark.parametrize("settings", [{}, {"name": "fedbuff", "rounds": 16}])
async def test_clients_join_beyond_n_and_leave(tmp_path, settings):
    run = Open(tmp_path, config(least=3, n=3, **settings))
    await run.start("hub", "a")
    await asyncio.sleep(100)
    assert not run.updates
    await run.start("b")
    await run.after(2)
    await run.start("c", "d")
    await run.after(6)
    await run.stop("a")
    await run.end()
    assert (run.updates[0], max(run.updates), run.updates[-3:]) == (2, 4, [3] * 3)
    assert len(run.told(UpdateMissing)) <= 1
    assert [run.nodes[name].seat for name in "bcd"] == [2, 3, 4]


@pytest.mark.parametrize("privacy", ["secagg", "additive"])
async def test_secure_sums_follow_the_cohort_and_wait_for_three(tmp_path, privacy):
    run = Open(tmp_path, config(least=4, privacy=privacy, rounds=8))
    await run.start("hub", "a", "b", "c")
    await run.after(1)
    await run.start("d")
    await run.after(3)
    await run.stop("a")
    await run.stop("b")
    await asyncio.sleep(100)
    assert len(run.updates) <= 4
    await run.start("e")
    await run.end()
    assert (run.updates[0], run.updates[2], run.updates[-3:]) == (3, 4, [3] * 3)
    assert len(run.told(AggregationFailed)) <= 1


async def test_a_site_sits_out_until_the_sum_meets_its_floor(tmp_path):
    run = Open(tmp_path, config(least=4, privacy="secagg", rounds=6, exclude_after=0))
    await run.start("hub", "a", "b")
    await run.start("careful", floors=SiteMinimums(min_cohort=4))
    await run.after(2)
    await run.start("d")
    await run.end()
    assert (run.updates[:2], run.updates[-2:]) == ([0, 0], [4, 4])


async def test_a_restarted_server_keeps_the_seats_and_waits_for_its_clients(tmp_path):
    run = Open(tmp_path, config(n=2))
    await run.start("hub", "a", "b", "c")
    await run.after(4)
    await run.stop("hub")
    await run.start("hub")
    await run.after(6)
    await run.start("d")
    await run.end()
    assert (run.updates[4:6], run.updates[-1], run.nodes["d"].seat) == ([3, 3], 4, 4)


async def test_a_client_that_is_cut_off_is_waited_for_once(tmp_path):
    run = Open(tmp_path, config(least=4))
    await run.start("hub", "a", "b", "c")
    await run.after(2)
    run.nodes["a"].dialler.cancel()
    run.nodes["hub"].dialler.cancel()
    run.nodes["a"].at(0).connection().link.abort(ConnectionResetError())
    began = asyncio.get_running_loop().time()
    await run.after(12)
    assert asyncio.get_running_loop().time() - began < 2 * 30
    await run.stop("a")
    await run.end()
    assert (run.updates[-8:], len(run.told(UpdateMissing))) == ([2] * 8, 1)


@pytest.mark.parametrize("name", sweep(WITH_SERVER, ["fedavg", "scaffold", "ditto", "fedmd", "fedbn", "fedopt"]))
def test_without_changes_the_model_is_that_of_the_closed_course(name):
    tables = {"course": {"name": name, "rounds": 2}, "data": {"subsample": 0.1}}
    if name == "fedmd":
        tables["data"]["public"] = 0.2
    if name == "fedbn":
        tables["model"] = {"name": "tests.rounds.kit:Normalised"}
    closed, opened = (
        simulate(prepare(from_mapping(tables | {"topology": {"n": 4, "open": on}}))) for on in (False, True)
    )
    assert opened.params.equal(closed.params)


def test_a_seat_beyond_n_trains_on_an_earlier_part():
    setup = prepare(config(n=4), 5)
    assert setup.shards[5].indices.equal(setup.shards[2].indices)
    assert 0 not in setup.shards


def test_a_sum_asks_no_more_clients_than_it_can_have():
    rules = RoundRules(most_asked=16, over_selection=0.5)
    assert (rules.asked(40), rules.enough(40), rules.asked(5)) == (16, 16, 5)


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        *(({"course": {"name": name}}, "topology.open") for name in CLOSED),
        ({"course": {"name": "fedavg", "privacy": "secagg"}}, "topology.least"),
        ({"course": {"name": "fedavg"}, "privacy": {"mode": "cdp", "epsilon": 5.0}}, "privacy.mode"),
    ],
)
def test_what_needs_a_fixed_number_is_refused(tables, field):
    with pytest.raises(ConfigError, match=field):
        prepare(from_mapping({**tables, "topology": {"open": True}}))


async def test_the_first_sites_prepare_the_data_and_later_ones_get_the_result(tmp_path):
    sizes = {"hub": 60, "a": 80, "late": 200}  # without equal rows, exactly a fifth is held out
    files = [patients(tmp_path / f"{name}.csv", n, pressure=[*map(str, range(n))]) for name, n in sizes.items()]
    tables = {"course": {"server_trains": True}, "topology": {"n": 3, "open": True}, "data": {"standardise": True}}
    sites = Sites(tmp_path, course(files[0], **tables))
    async with sites.node("hub") as hub, sites.node("a") as first, sites.node("late") as late:
        founding = await sites.found(hub)
        setups = [(await sites.enrol(first, files[1])).setup, (await founding).setup]
        setups.append((await sites.enrol(late, files[2], seat=40)).setup)
    assert {setup.dataset.pooled_rows for setup in setups} == {48 + 64}
    assert setups[2].dataset.scaling == setups[0].dataset.scaling
    assert len(setups[2].shards[40]) == 160


def test_only_a_server_has_an_open_star():
    with pytest.raises(ConfigError, match=r"topology\.family"):
        from_mapping({"course": {"name": "dpsgd"}, "topology": {"open": True, "family": "star"}})


@pytest.mark.smoke
def test_init_and_host_offer_it(tmp_path):
    init_command([str(tmp_path), "--open"])
    assert load_config(tmp_path / "course.toml").topology.open
    assert host_command(["--course", "digits", "--listen", ":0", "--open"])[1].topology.open


@pytest.mark.smoke
@pytest.mark.parametrize("trains", [False, True])
def test_a_secure_sum_names_the_least_that_works(trains):
    course = {"name": "fedavg", "privacy": "secagg", "server_trains": trains}

    def setup(least):
        return prepare(from_mapping({"course": course, "topology": {"open": True, "n": 4, "least": least}}))

    with pytest.raises(ConfigError, match=rf"--topology\.least {4 - trains}$"):
        setup(2)
    assert setup(4 - trains)
