"""The page's services on real processes, through all that months bring. A hand-written mean judges each round."""

import asyncio
import itertools
import json
import os
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import aiohttp
import numpy as np
import pytest

import p2pfl
from tests.end_to_end.process import free_port
from tests.manual.services.page import FILES, write
from tests.preloaded import PRODUCT

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

ROOT = Path(__file__).parents[3]
FOUNDERS = ["north", "south", "east", "west"]
SITES = [*FOUNDERS, "fifth"]
NO_ALLOW_LIST = "note: the server decides who else is in"
HOSTS_LINE = next(line for line in FILES["main.py"].splitlines() if line.startswith("HOSTS ="))


class Services:
    def __init__(self, home, topology, session):
        self.home = home
        self.topology = topology
        self.session = session
        self.ports = {name: free_port() for name in [*SITES, "hub"]}
        self.listed = FOUNDERS
        self.processes = {}
        self.forgotten = {}
        self.answers = set()
        self.key = p2pfl.NetworkKey.generate()

    def deploy(self, name):
        folder = self.home / name
        hosts = [f"127.0.0.1:{self.ports[each]}" for each in dict.fromkeys([*self.listed, name])]
        where = "peers=HOSTS"
        if self.topology == "star":
            where = f'peers="127.0.0.1:{self.ports["hub"]}", topology="star", sites=4'
        write(folder, "learner.py")
        too_wide = ("le=100", "le=1e300")  # so that a row can overflow
        write(folder, "main.py", too_wide, (HOSTS_LINE, f"HOSTS = {hosts}"), ("peers=HOSTS", f"{where}, seconds=0.1"))
        write(folder, "server.py", (":7700", f"127.0.0.1:{self.ports['hub']}"))
        if not (folder / "network.key").exists():
            self.key.save(folder / "network.key")

    async def python(self, name, *arguments):
        with (self.home / name / "output").open("a") as output:
            variables = {**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"}
            streams = {"stdout": output, "stderr": output}
            return await asyncio.create_subprocess_exec(
                sys.executable, *arguments, cwd=self.home / name, env=variables, **streams
            )

    async def start(self, *names):
        for name in names:
            self.deploy(name)
            site = ["-m", "tests.manual.services.watched", str(self.ports[name])]
            self.processes[name] = await self.python(name, *(["server.py"] if name == "hub" else site))

    async def kill(self, *names):
        for name in names:
            process = self.processes.pop(name)
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def retire(self, name):
        command = await self.python(name, "-m", "p2pfl", "leave-out", "state")
        assert await command.wait() == 0
        process = self.processes.pop(name)
        process.terminate()
        await process.wait()

    async def ask(self, name, path, method="GET"):
        """The status and the body of the first answer, once the port is open."""
        while True:
            assert self.processes[name].returncode is None, self.output(name)
            with suppress(aiohttp.ClientError):
                async with self.session.request(method, f"http://127.0.0.1:{self.ports[name]}{path}") as response:
                    return response.status, await response.json()
            await asyncio.sleep(0.1)

    async def predict(self, name):
        status, answer = await self.ask(name, "/predict?x=1&y=-2")
        if status == 200:
            self.answers.add(answer)
        return status

    def log(self, name):
        file = self.home / name / "means.log"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [json.loads(line) for line in lines]

    def output(self, name):
        return (self.home / name / "output").read_text()

    def forget_output(self):
        self.forgotten = {name: self.output(name) for name in self.processes}

    def complaints(self):
        """The lines that the running nodes have printed since `forget_output`."""
        outputs = [self.output(name).removeprefix(self.forgotten.get(name, "")) for name in self.processes]
        return [line for output in outputs for line in output.splitlines() if not line.startswith(NO_ALLOW_LIST)]

    def counted_rounds(self, name):
        return [entry["round"] for entry in self.log(name) if entry.get("counted")]

    async def train(self, rounds, *names):
        """Visit the services until each of these sites has been counted in so many further rounds."""
        goals = {name: len(self.counted_rounds(name)) + rounds for name in names}
        async with asyncio.timeout(120 + rounds):
            while any(len(self.counted_rounds(name)) < goal for name, goal in goals.items()):
                for name in names:
                    await self.predict(name)
                    assert (await self.ask(name, "/health"))[0] == 200, self.output(name)
                await asyncio.sleep(0.2)

    def set_quiet(self, *names):
        for folder in self.home.iterdir():
            if folder.name in names:
                (folder / "quiet").touch()
            else:
                (folder / "quiet").unlink(missing_ok=True)


def is_mean(model, updates):
    models, weights = zip(*[(update["model"], update["weight"]) for update in updates], strict=True)
    return np.allclose(model, np.average(models, axis=0, weights=weights), rtol=0, atol=2e-6)


def global_models(logs):
    """The model after each round. Each is the mean of at least three updates, whose sites agree on who was counted."""
    updates, results = defaultdict(dict), defaultdict(dict)
    for name, log in logs.items():
        for entry in log:
            if entry["kind"] == "result":
                results[entry["round"]][name] = entry
            elif entry["weight"]:
                updates[entry["round"]].setdefault(name, []).append(entry)
    models = {}
    for round, ends in results.items():
        counted = {name for name, end in ends.items() if end["counted"]}
        unsure = sorted(updates[round].keys() - {name for name, end in ends.items() if end["skipped"]} - counted)
        companies = [counted | set(more) for size in range(6) for more in itertools.combinations(unsure, size)]
        choices = [
            choice
            for company in companies
            if len(company) >= 3
            for choice in itertools.product(*(updates[round][name] for name in company))
        ]
        for end in ends.values():
            if any(is_mean(end["model"], choice) for choice in choices):
                models[round] = end["model"]
        assert round in models or not counted, (round, updates[round], ends)
    return models


def prediction(model):
    scores = np.reshape(model[:4], (2, 2)) @ [1, -2] + model[4:]
    return 1 / (1 + np.exp(scores[0] - scores[1]))


async def live_through(services, share):
    hub = ["hub"] if services.topology == "star" else []
    await services.start("north")
    assert await services.predict("north") == 503
    await services.start(*hub, *FOUNDERS[1:])
    await services.train(share, *FOUNDERS)
    services.forget_output()  # the first have waited for the others

    services.set_quiet("south")
    await services.train(share, "north", "east", "west")
    services.set_quiet("south", "east")
    await asyncio.sleep(4)
    services.set_quiet(*FOUNDERS)
    await asyncio.sleep(2)
    services.set_quiet()
    await services.train(share, *FOUNDERS)

    await services.start("fifth")
    await services.train(share, *SITES)
    assert not services.complaints()

    for value, status in ("nan", 422), ("inf", 422), ("1e300", 200):
        assert (await services.ask("north", f"/rows?x={value}&y=0&label=1", "POST"))[0] == status
    await services.train(share, *SITES)
    assert "skips round" in services.output("north")

    await services.kill("east")
    await services.train(share, "north", "south", "west", "fifth")
    await services.start("east")
    await services.train(share, *SITES)

    await services.kill(*hub, *SITES)
    services.listed = SITES
    await services.start("south")
    assert await services.predict("south") == 200  # although all others are down
    await services.start(*hub, "north", "east", "west", "fifth")
    await services.train(2 * share, *SITES)

    services.forget_output()
    await services.retire("west")
    await services.train(share, "north", "south", "east", "fifth")
    assert not services.complaints()


@pytest.mark.timeout(1200)
@pytest.mark.preloaded(*PRODUCT, "fastapi", "uvicorn")
@pytest.mark.parametrize("topology", ["peers", "star"])
@pytest.mark.parametrize("rounds", [30, pytest.param(500, marks=pytest.mark.full)])
async def test_services_answer_only_from_true_means_whatever_happens(rounds, topology, tmp_path):
    async with aiohttp.ClientSession() as session:
        services = Services(tmp_path, topology, session)
        try:
            await live_through(services, rounds // 10)
        finally:
            await services.kill(*list(services.processes))

    models = global_models({name: services.log(name) for name in SITES})
    assert len(models) >= rounds
    assert max(models) + 1 - len(models) <= 1  # the mean of the last kill may be in nobody's log
    expected = np.array([prediction(model) for model in models.values()])
    strays = [answer for answer in services.answers if np.abs(expected - answer).min() > 3e-7]
    assert len(strays) <= max(models) + 1 - len(models), strays
    assert len(services.answers) > 10
