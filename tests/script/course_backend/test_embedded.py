"""A star or a ring within an asyncio program: its arguments, the user's nodes, and the user's roles."""

import asyncio
import functools
from contextlib import nullcontext
from dataclasses import dataclass, field

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import ConfigError, CourseError
from tests.peer_protocol.members import as_after_a_kill
from tests.script.course_backend.embedded import (
    FINAL,
    SERVER,
    SITES,
    TOPOLOGIES,
    Places,
    names_in,
    places,
    train,
    whole_run,
)

pytestmark = pytest.mark.slow
everywhere = pytest.mark.parametrize("topology", TOPOLOGIES)
in_courses = pytest.mark.parametrize("topology", ["ring", "star"])
sockets = pytest.mark.sockets(patient=True)
ALL_FINAL = pytest.approx([FINAL] * SITES, abs=0.01)


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


class Hello(p2pfl.Message):
    index: int


@dataclass(eq=False)
class Greeter:
    heard: list = field(default_factory=list)
    life: list = field(default_factory=list)

    @Hello.handler
    def hear(self, hello, peer):
        self.heard.append(hello.index)

    async def run(self, node):
        self.life.append("started")
        try:
            await asyncio.Future()
        finally:
            self.life.append("cancelled")


async def greet_and_train(group):
    neighbours = group.neighbours
    indexes = {peer.index for peer in neighbours}
    assert not await group.node.tell_all(neighbours, Hello(group.index))
    return group.index, indexes, await train(group)


async def check_roles(kind, topology):
    roles = [Greeter() for _ in range(SITES + 1)]
    before = asyncio.all_tasks()
    async with places(kind) as where:
        former = [node.roles for node in where.nodes]
        found = await whole_run(
            where,
            topology,
            greet_and_train,
            lambda number: {"roles": [roles[number]], "folder": f"state/{number}"},
            delays={2: 0.5},
        )
        assert [node.roles for node in where.nodes] == former
        assert all(node.is_running and node.seat is None and not node.runs for node in where.nodes)
    assert [weight for *_, weight in found] == ALL_FINAL
    for number, (index, neighbours, _) in enumerate(found):
        senders = {"peers": {*range(SITES)} - {index}, "ring": {(index - 1) % SITES, (index + 1) % SITES}, "star": ()}
        assert sorted(roles[number].heard) == sorted(senders[topology])
        assert neighbours == (senders[topology] or {None})  # a server is no site
        assert roles[number].life == ["started", "cancelled"]
        assert topology == "star" or index == number
    if topology == "star":
        assert sorted(roles[SERVER].heard) == [*range(SITES)]
        assert roles[SERVER].life == ["started", "cancelled"]
    assert names_in(".") == ["state"]
    await asyncio.sleep(0.1)  # for the last requests of the web servers
    assert asyncio.all_tasks() == before


@everywhere
async def test_a_program_and_its_role_run_in_each_topology(topology):
    await check_roles("memory", topology)


class Batch(p2pfl.Message):
    values: np.ndarray


class Store(p2pfl.Request[Hello]):
    values: np.ndarray


@dataclass(eq=False)
class Stuck:
    begun: int = 0

    @Hello.handler
    async def hear(self, hello, peer):
        self.begun += 1
        await asyncio.Future()

    @Batch.handler
    async def take(self, batch, peer):
        await self.hear(batch, peer)

    @Store.handler
    async def store(self, request, peer):
        await self.hear(request, peer)


@pytest.mark.parametrize("topology", ["star", "peers", "ring"])
@pytest.mark.parametrize(
    ("message", "most"),
    [
        pytest.param(Hello(0), 32, id="statements"),
        pytest.param(Batch(np.zeros(4)), 8, id="tensors"),
        pytest.param(Store(np.zeros(4)), 8, id="requests"),
    ],
)
async def test_a_handler_that_hangs_holds_up_no_round(topology, message, most):
    roles = [Stuck() for _ in range(SITES + 1)]

    async def flood_and_train(group):
        sends = [peer.ask if isinstance(message, Store) else peer.tell for peer in group.neighbours]
        flood = [asyncio.create_task(send(message)) for send in sends for _ in range(150)]
        await asyncio.sleep(1)
        assert sum(task.done() for task in flood) <= 32 * len(sends), "the others wait at their sender"
        began = asyncio.get_running_loop().time()
        weight = await train(group)
        assert asyncio.get_running_loop().time() - began < 30
        for task in flood:
            if not task.cancel():
                task.exception()  # A neighbour may have left already.
        return weight

    async with places("memory") as where:
        assert await whole_run(where, topology, flood_and_train, lambda number: {"roles": [roles[number]]}) == ALL_FINAL
    assert 0 < max(role.begun for role in roles) <= SITES * most


@sockets
@everywhere
@pytest.mark.parametrize("kind", ["own", "mounted"])
async def test_so_they_do_on_a_groups_own_port_and_on_that_of_an_application(topology, kind):
    await check_roles(kind, topology)


@sockets
@in_courses
async def test_users_nodes_and_hosts_train_together_whoever_comes_first(topology):
    async with places("mounted") as mounted, places("own") as own:
        mixed = [(mounted, own)[number % 2] for number in range(SITES + 1)]
        where = Places(
            [each.addresses[number] for number, each in enumerate(mixed)],
            [each.arguments[number] for number, each in enumerate(mixed)],
        )
        assert await whole_run(where, topology, delays={0: 1, SERVER: 1}) == ALL_FINAL


@in_courses
async def test_a_node_has_one_run_after_another_and_replays_them(topology):
    async with places("memory") as where:
        for _ in range(2):
            as_after_a_kill()
            for step in (1, 2):
                program = functools.partial(train, step=step)
                found = await whole_run(
                    where, topology, program, lambda number: {"folder": f"{number}"}, {0: 3}, run=f"fold-{step}"
                )
                assert [each / step for each in found] == ALL_FINAL


async def test_peers_a_ring_from_a_file_and_a_star_share_nodes(tmp_path):
    (tmp_path / "ring.toml").write_text('model.name = "script"\ntopology.family = "ring"\n')
    async with places("memory") as where, asyncio.TaskGroup() as tasks:
        runs = [
            tasks.create_task(whole_run(where, "peers")),
            tasks.create_task(whole_run(where, "peers", course="ring.toml", masked=False)),
            tasks.create_task(whole_run(where, "star")),
        ]
    assert [run.result() for run in runs] == [ALL_FINAL] * 3


async def test_the_first_listed_host_of_a_star_can_be_its_server_and_train_too(tmp_path):
    (tmp_path / "star.toml").write_text('model.name = "script"\ncourse.server_trains = true\n')
    async with places("memory") as where:
        assert await whole_run(where, "peers", course="star.toml") == ALL_FINAL


# -- roles that are added by hand --------------------------------------------------------------------------------------


@everywhere
async def test_the_node_of_a_group_takes_handlers_and_refuses_a_task(topology):
    async def program(group):
        role = Greeter()
        with pytest.raises(ConfigError, match=r"Greeter\.run.*roles="):
            group.node.add(role)
        assert role not in group.node.roles
        group.node.add(Stuck())
        return await train(group)

    async with places("memory") as where:
        assert await whole_run(where, topology, program) == ALL_FINAL


@everywhere
async def test_the_error_of_a_role_costs_no_round_and_is_raised_at_the_end(topology, caplog):
    class Failing:
        async def run(self, node):
            raise ZeroDivisionError

    found = []
    have_all_trained = asyncio.Barrier(SITES)

    async def program(group):
        found.append(await train(group))
        await have_all_trained.wait()

    async with places("memory") as where:
        with pytest.RaisesGroup(ZeroDivisionError):
            await whole_run(where, topology, program, lambda number: {"roles": [Failing()] * (number == 1)})
    assert found == ALL_FINAL
    assert "Failing.run has failed" in caplog.text


# -- refusals ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topology", "arguments", "words"),
    [
        ("star", {"sites": None}, "sites is missing"),
        ("ring", {"peers": "node0"}, "sites is missing"),
        ("ring", {"masked": True}, "masked=False"),
        ("ring", {"topology": "rign"}, "ring"),
        ("ring", {"listen": ":7700"}, "listen"),
        ("ring", {"relays": "relay:7700"}, "relays"),
        ("star", {"allow": ["a" * 52]}, "allow"),
        ("peers", {"sites": 3}, "sites is 3"),
        ("peers", {"sites": ["node0"]}, "sites is"),
        ("peers", {"roles": [Greeter]}, "roles is"),
    ],
)
async def test_what_cannot_take_effect_is_refused(topology, arguments, words):
    async with places("memory") as where:
        with pytest.raises(ConfigError, match=words):
            async with where.group(topology, 0, **arguments):
                pytest.fail("it was entered")
        assert not where.nodes[0].runs


@pytest.mark.parametrize(("topology", "words"), [("peers", "no server"), ("ring", "no server")])
async def test_only_a_topology_with_a_server_is_served(topology, words):
    async with places("memory") as where:
        with pytest.raises(ConfigError, match=words):
            await where.group(topology, SERVER, sites=SITES).serve()


@in_courses
async def test_two_groups_cannot_share_a_folder_or_a_node(topology):
    async with places("memory") as where, where.group(topology, 0, folder="state", wait=False):
        with pytest.raises(ConfigError, match=r"folder: .* in use"):
            async with where.group(topology, 1, folder="state", run="other"):
                pytest.fail("it was entered")
        with pytest.raises(ConfigError, match="node is"):
            async with where.group(topology, 0, folder="other"):
                pytest.fail("it was entered")


class Greet(p2pfl.Request[Hello]):
    pass


class Failing:
    @Greet.handler
    async def greet(self, request, peer):
        raise ValueError("patient 4711 has no age")


async def test_the_text_of_an_error_in_a_handler_stays_at_its_node(caplog):
    async def program(group):
        [server] = group.neighbours
        with pytest.raises(p2pfl.RemoteError) as failure:
            await server.ask(Greet())
        await train(group)
        return str(failure.value)

    async with places("memory") as where:
        told = await whole_run(where, "star", program, lambda number: {"roles": [Failing()], "folder": f"{number}"})
    assert all("ValueError" in each and "4711" not in each for each in told)
    assert "4711" in caplog.text


@in_courses
async def test_a_folder_belongs_to_the_node_that_has_begun_its_run(topology):
    async with places("memory") as where:
        await whole_run(where, topology, each=lambda number: {"folder": f"{number}"})
        with pytest.raises(ConfigError, match=r"another id; keep the id with Node\(folder"):
            async with where.group(topology, 1, folder="2"):
                pytest.fail("it was entered")


async def test_a_server_takes_only_the_run_that_it_names():
    async with places("memory") as where:
        serving = asyncio.create_task(where.group("star", SERVER, run="first").serve())
        with pytest.raises(ConfigError, match="run is 'second'"):
            async with where.group("star", 0, run="second"):
                pytest.fail("it was entered")
        serving.cancel()
        await asyncio.wait([serving])


async def test_a_server_says_if_all_sites_have_left_early():
    async def site(number):
        async with where.group("star", number, may_be_left_out=True) as group:
            with pytest.raises(p2pfl.RoundsAbandoned) if group.index >= 2 else nullcontext():
                async for round in group.rounds(np.zeros(1, np.float32), 5):
                    await round.average()
                    if round.number == group.index < 2:  # the other two are too few for a masked mean
                        break

    async with places("memory") as where, asyncio.TaskGroup() as tasks:
        for number in range(SITES):
            tasks.create_task(site(number))
        with pytest.raises(CourseError, match="all scripts have left"):
            await where.group("star", SERVER).serve()


# -- under a command ---------------------------------------------------------------------------------------------------


async def ring_script():
    async with p2pfl.Group(peers=["a:7700", "b:7700"], topology="ring", masked=False, roles=[Greeter()]) as group:
        return len(group.neighbours), await train(group)


def test_a_simulation_says_how_to_name_the_scripts_topology_and_its_option_wins():
    for settings in ({}, {"course.name": "fedprox"}):
        with pytest.raises(ConfigError, match=r"--topology\.family ring"):
            p2pfl.simulate(ring_script, nodes=SITES, settings=settings)
    for family, neighbours in (("ring", 2), ("star", 1)):
        found = p2pfl.simulate(ring_script, nodes=SITES, settings={"topology.family": family}).results
        assert found == [(neighbours, pytest.approx(FINAL, abs=0.01))] * SITES
