"""A star goes on after a lost first mean, a restart of all sites, and a server that restores a backup."""

import asyncio
import shutil
from collections import defaultdict

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import CourseError, RemoteProtocolError
from p2pfl.script.course_backend.run.newer_model import NameModel, ReturnModel, RollbackGuard, ServerBehind
from p2pfl.sums.protocols.secagg_client import Client

pytestmark = pytest.mark.slow
SITES = ["north", "south", "east", "west"]
ROUNDS = 6
STEP = 2.5  # the mean of what the sites add in a round
TRAINING_SECONDS = 10


class Nodes:
    """A server and four sites, each of which can be killed."""

    def __init__(self, folder, **options):
        self.folder = folder
        self.options = {"topology": "star", "sites": len(SITES), "run": "first", **options}
        self.first = lambda name: np.zeros(2, np.float32)
        self.local = defaultdict(list)  # by site
        self.rounds = defaultdict(list)  # by site: those that it has begun
        self.losses = defaultdict(list)
        self._network = p2pfl.MemoryNetwork(seed=1, latency_ms=20)
        self._lives = {}
        self.nodes = {}

    def start(self, *names):
        for name in names:
            self._lives[name] = asyncio.create_task(self._live(name))

    async def _live(self, name):
        folder = self.folder / name
        model = None if name == "server" else self.first(name)
        async with p2pfl.Node(transport=self._network.transport(), listen=name, name=name, folder=folder) as node:
            if name == "server":
                return await p2pfl.Group(node, folder=folder, **self.options).serve()
            async with p2pfl.Group(node, peers="server", folder=folder, may_be_left_out=True, **self.options) as group:
                return await self._train(group, name, model)

    async def _train(self, group, name, model):
        self.nodes[name] = group.node
        index = SITES.index(name)
        async for round in group.rounds(model, ROUNDS, local=self.local[name]):
            self.rounds[name].append(round.number)
            await asyncio.sleep(TRAINING_SECONDS)
            model += 1 + index
            await round.average(weight=100)
            await asyncio.sleep(2)
            self.losses[name].append(await group.average(10.5 + index, weight=100, name="loss"))
        return float(model[0])

    async def reach(self, round, sites=SITES):
        """Returns while these sites train this round."""
        async with asyncio.timeout(300):
            while not all(self.rounds[name][-1:] == [round] for name in sites):  # noqa: ASYNC110
                await asyncio.sleep(1)

    def back_up(self, name):
        return shutil.copytree(self.folder / name, self.folder / f"{name}-{asyncio.get_running_loop().time()}")

    async def kill(self, name, backup=None):
        """Its folder stays as it is at this moment, or becomes the backup."""
        backup = backup or self.back_up(name)
        self._network.kill(name)
        self._lives[name].cancel()
        await asyncio.wait([self._lives[name]])
        shutil.rmtree(self.folder / name)
        backup.rename(self.folder / name)

    async def restore_server(self, backup_round=1, round=4):
        """Runs until `round`, and leaves the server down, with an older folder. Returns its newer one."""
        self.start("server", *SITES)
        await self.reach(backup_round)
        backup = self.back_up("server")
        await self.reach(round)
        newer = self.back_up("server")
        await self.kill("server", backup)
        return newer

    async def ends(self, names=SITES):
        """The result or the error of each of these nodes, all of which must end within five minutes."""
        lives = [self._lives[name] for name in names]
        _, waiting = await asyncio.wait(lives, timeout=300)
        for life in self._lives.values():
            life.cancel()
        await asyncio.wait(self._lives.values())
        assert not waiting
        return [life.exception() or life.result() for life in lives]

    def has_any_round_fallen(self):
        return any(rounds != sorted(rounds) for rounds in self.rounds.values())


@pytest.mark.parametrize("round", [0, 1])
async def test_the_rounds_go_on_after_a_lost_mean_whose_site_returns_at_once(round, tmp_path, monkeypatch, caplog):
    nodes = Nodes(tmp_path)
    real_decide = Client.decide
    is_revealing = asyncio.Event()

    def decide(client, *arguments):
        if nodes.rounds["west"][-1:] == [round] and not is_revealing.is_set():
            is_revealing.set()
        return real_decide(client, *arguments)

    monkeypatch.setattr(Client, "decide", decide)
    nodes.start("server", *SITES)
    await is_revealing.wait()
    await nodes.kill("west")
    await asyncio.sleep(3)
    nodes.start("west")
    assert len({*await nodes.ends()}) == 1
    assert f"the mean of round {round + 1} is lost" in caplog.text
    assert [rounds[-1] for rounds in nodes.rounds.values()] == [ROUNDS - 1] * 4


@pytest.mark.parametrize(
    ("masked", "backup_round"),
    [(False, 1), (True, 1), (True, 0)],
)
async def test_a_restored_server_takes_up_the_model_of_its_sites(masked, backup_round, tmp_path, caplog):
    nodes = Nodes(tmp_path, masked=masked)
    await nodes.restore_server(backup_round)
    nodes.start("server")
    *ends, _ = await nodes.ends([*SITES, "server"])
    assert ends == pytest.approx([ROUNDS * STEP] * 4, abs=1e-3)
    assert nodes.rounds == {name: [*range(ROUNDS)] for name in SITES}
    assert nodes.losses["north"] == pytest.approx([12] * ROUNDS)
    [stored] = p2pfl.load_run(tmp_path / "server").values()
    assert stored[0] == pytest.approx(ROUNDS * STEP, abs=1e-3)
    assert "takes up the sites' model after round 4" in caplog.text
    assert "secure aggregation" not in caplog.text


async def test_it_waits_until_most_sites_confirm_that_model_also_from_their_folders(tmp_path):
    nodes = Nodes(tmp_path, masked=False)
    await nodes.restore_server()
    for name in SITES:
        await nodes.kill(name)
    nodes.start("server", *SITES[:2])
    await asyncio.sleep(200)
    assert nodes.rounds["north"] == [0, 1, 2, 3, 4]
    nodes.start(*SITES[2:])
    assert await nodes.ends() == pytest.approx([ROUNDS * STEP] * 4)
    assert not nodes.has_any_round_fallen()


async def test_only_the_server_can_ask_for_a_model_or_stop_a_site(tmp_path):
    nodes = Nodes(tmp_path, masked=False)
    nodes.start("server", *SITES)
    await nodes.reach(1)
    north = nodes.nodes["north"]
    [role] = [each for each in north.roles if isinstance(each, RollbackGuard)]
    south = north.peer(nodes.nodes["south"].id)
    role.stop(ServerBehind("stop"), south)
    with pytest.raises(RemoteProtocolError):
        await role.name_model(NameModel(), south)
    with pytest.raises(RemoteProtocolError):
        await role.return_model(ReturnModel(), south)
    assert await nodes.ends() == pytest.approx([ROUNDS * STEP] * 4)


async def test_a_model_that_only_some_sites_have_stops_all(tmp_path):
    nodes = Nodes(tmp_path, masked=False)
    nodes.start("server", *SITES)
    await nodes.reach(1)
    backups = {name: nodes.back_up(name) for name in ("server", "east", "west")}
    await nodes.reach(3)
    for name, backup in backups.items():
        await nodes.kill(name, backup)
    nodes.start(*backups)
    for error in await nodes.ends([*SITES, "server"]):
        assert isinstance(error, CourseError)
        assert "too few sites have the same model" in str(error)
    assert nodes.rounds["north"] == [0, 1, 2, 3]


@pytest.mark.parametrize("way", ["newer folder", "new run"])
async def test_a_restored_server_with_momentum_stops_all_and_both_ways_go_on(way, tmp_path):
    def with_momentum(model, rounds):
        momentum = 0
        for _ in range(rounds):
            momentum = 0.5 * momentum + STEP
            model += STEP + 0.5 * momentum  # Nesterov's
        return model

    def held(name):
        [model] = p2pfl.load_run(tmp_path / name).values()
        return model.numpy()

    course = tmp_path / "star.toml"
    course.write_text('model.name = "script"\n[course]\nname = "fedavgm"\nserver_momentum = 0.5\n')
    nodes = Nodes(tmp_path, course=course)
    newer = await nodes.restore_server()
    nodes.start("server")
    for error in await nodes.ends([*SITES, "server"]):
        assert isinstance(error, CourseError)
        assert "after round 4" in str(error)
        assert "load_run" in str(error)
    assert not nodes.has_any_round_fallen()
    assert [held(name)[0] for name in SITES] == pytest.approx([with_momentum(0, 4)] * 4, abs=1e-3)
    if way == "new run":
        nodes.options["run"] = "second"
        nodes.first = held
        final = with_momentum(with_momentum(0, 4), ROUNDS)
    else:
        shutil.rmtree(tmp_path / "server")
        newer.rename(tmp_path / "server")
        final = with_momentum(0, ROUNDS)
    nodes.start("server", *SITES)
    assert await nodes.ends() == pytest.approx([final] * 4, abs=1e-2)


@pytest.mark.parametrize("is_over", [False, True], ids=["while the others train", "after their end"])
async def test_a_site_that_repeats_its_round_alone_goes_on_without_the_pooled_loss(is_over, tmp_path):
    nodes = Nodes(tmp_path, masked=False)
    nodes.local["north"] = [{"steps": 0}]  # The others have no reason to repeat a round.
    nodes.start("server", *SITES)
    await nodes.reach(ROUNDS - 2)
    await asyncio.sleep(TRAINING_SECONDS + 0.5)  # They have the mean, and have not pooled the loss.
    for name in SITES:
        await nodes.kill(name)
    nodes.start(*SITES[1:])
    await nodes.reach(ROUNDS - 1, SITES[1:])
    if is_over:
        await nodes.ends([*SITES[1:], "server"])
        nodes.start("server")
    nodes.start("north")
    north, *others = await nodes.ends()
    assert isinstance(north, float), north
    assert others == [north] * 3
    assert np.isnan(nodes.losses["north"][ROUNDS - 2])
