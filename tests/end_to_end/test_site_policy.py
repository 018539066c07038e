"""A hub and three hospitals as processes, on the heart-disease table. Each hospital has a policy of its own."""

import asyncio
import csv
import json
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.course.run_files import SENT
from p2pfl.wire.reveals import Reveals
from tests.end_to_end.process import free_port, launch

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

HEART = Path(__file__).parents[1] / "published" / "heart.csv"
HOSPITALS = {"cleveland": "0", "budapest": "1", "long-beach": "3"}
SECURE_SUM = 'require = "secure-sum"'
COURSE = """
[course]
name = "fedavg"
evaluate = "none"
privacy = "secagg+consistency"

[topology]
n = 4

[data]
source = "heart.csv"
label = "ill"
drop = ["hospital", "test"]
standardise = true

[partition]
scheme = "own"

[model]
name = "logistic"

[train]
lr = 0.1
"""


def patients(hospital, *, test):
    with HEART.open() as file:
        return [row for row in csv.DictReader(file) if (row["hospital"], row["test"]) == (hospital, str(int(test)))]


class Federation:
    """The folders of all nodes. A node that is started again finds its key, its runs and its ledgers there."""

    def __init__(self, folder, stack, policy):
        self.folder, self.stack, self.address = folder, stack, f"127.0.0.1:{free_port()}"
        (folder / "course.toml").write_text(COURSE)
        for name, hospital in HOSPITALS.items():
            (folder / name).mkdir()
            (folder / name / "policy.toml").write_text(policy)
            rows = patients(hospital, test=False)
            with (folder / name / "heart.csv").open("w", newline="") as file:
                writer = csv.DictWriter(file, rows[0])
                writer.writeheader()
                writer.writerows(rows)

    async def start(self, name, *options):
        home = self.folder / name
        home.mkdir(exist_ok=True)
        own = {"--identity": home / "key", "--runs": home / "runs", "--privacy-ledgers": home / "ledgers"}
        words = [str(word) for pair in own.items() for word in pair]
        running = await launch(*options, *words, "--name", name, "--compute", "inline")
        self.stack.push_async_callback(running.stop)
        return running

    async def hub(self, rounds, *options):
        course = ("--course", str(self.folder / "course.toml"), "--course.rounds", str(rounds))
        hub = await self.start("hub", *course, "--listen", self.address, "--without-data", *options)
        await hub.row("node")
        return hub

    async def sites(self, *options):
        sites = []
        for seat, name in enumerate(HOSPITALS, 1):
            own = ("--data.source", str(self.folder / name / "heart.csv"), "--policy", str(self.policy(name)))
            sites.append(await self.start(name, "--peers", self.address, "--seat", str(seat), *own, *options))
        return sites

    def policy(self, name):
        return self.folder / name / "policy.toml"

    async def play(self, rounds, *options):
        """Start all nodes, and wait for their ends. Returns the hub and the sites."""
        nodes = [await self.hub(rounds, *options), *await self.sites()]
        for node in nodes:
            await node.end()
        return nodes

    def sent(self, name):
        """The kinds of all messages in the records of a site, over all its runs."""
        files = (self.folder / name / "runs").glob(f"*/{SENT}")
        return [json.loads(line)["what"] for file in files for line in file.read_text().splitlines()]


@asynccontextmanager
async def federation(folder, policy=SECURE_SUM):
    async with asyncio.timeout(180), AsyncExitStack() as stack:
        yield Federation(folder, stack, policy)


def updates_by_round(hub):
    return [row["participants"] for row in hub.rows if row["kind"] == "round"]


def events(node, name):
    return [row["text"] for row in node.rows if row.get("event") == name]


def accuracy(folder):
    """The share of the hospitals' test patients that a model classifies correctly. No node has read them."""
    bias, weight = sorted(load_file(Path(folder) / "model.safetensors").values(), key=np.ndim)
    right = []
    for hospital in HOSPITALS.values():
        table = partial(patients, hospital)
        train, test = (np.array([[*row.values()] for row in table(test=part)], float) for part in (False, True))
        x = (test[:, 3:] - train[:, 3:].mean(0)) / train[:, 3:].std(0)
        right += list((x @ weight.T + bias).argmax(1) == test[:, 2])
    return np.mean(right)


async def test_sites_that_require_a_secure_sum_train_a_sensible_model(tmp_path):
    async with federation(tmp_path) as nodes:
        hub, *sites = await nodes.play(10)
        assert [await node.end() for node in (hub, *sites)] == [0] * 4
        reports = [await node.row("report") for node in (hub, *sites)]
    assert updates_by_round(hub) == [3] * 10
    assert len({report["model_hash"] for report in reports}) == 1
    assert accuracy(reports[0]["folder"]) > 0.7  # FLamby's FedAvg has 0.71 on these hospitals; always "ill" has 0.49
    for name in HOSPITALS:
        sent = nodes.sent(name)
        assert sent.count(Reveals.MASKED_UPDATE.value) == 10
        masked = (Reveals.MASKED_UPDATE, Reveals.MASKED_EXTENTS, Reveals.MASKED_SUMS)
        hidden = (*masked, Reveals.DESCRIPTION, Reveals.COURSE)
        assert set(sent) <= {kind.value for kind in hidden}


async def test_a_hub_that_restarts_with_a_plain_course_gets_nothing(tmp_path):
    async with federation(tmp_path) as nodes:
        hub, sites = await nodes.hub(100_000), await nodes.sites()
        await hub.row("round", round=2)
        await hub.stop()
        hub = await nodes.hub(3, "--course.privacy", "plain", "--fresh")
        assert [await site.end() for site in sites] == [2] * 3
        assert all("protects less" in site.stderr for site in sites)

        sites = await nodes.sites("--fresh")  # their users accept a weaker run, but the policy still holds
        assert [await site.end() for site in sites] == [2] * 3
        assert all(SECURE_SUM in site.stderr for site in sites)
        for name in HOSPITALS:
            await hub.row("event", f"{name} refuses the course, which breaks these rules of its policy: {SECURE_SUM}")
    assert updates_by_round(hub) == []
    for name in HOSPITALS:
        sent = nodes.sent(name)
        assert Reveals.MASKED_UPDATE.value in sent
        assert not {Reveals.UPDATE.value, Reveals.METRICS.value} & set(sent)
    assert nodes.sent("cleveland").count(Reveals.DESCRIPTION.value) == 2  # both in the first run


async def test_a_fresh_run_at_the_hub_does_not_reset_sessions_per_hour(tmp_path):
    async with federation(tmp_path, "sessions_per_hour = 5") as nodes:  # the preparation of each run is a sum
        first, *_ = await nodes.play(2)
        second = await nodes.hub(2, "--fresh", "--seed", "7")
        for site in await nodes.sites():
            await site.row("event", "sessions_per_hour of this site")
        await second.row("event", "round 2 is tried again")  # until the hour is over
    assert updates_by_round(first) == [3, 3]
    assert updates_by_round(second) == [3]
    for name in HOSPITALS:
        assert nodes.sent(name).count(Reveals.MASKED_UPDATE.value) == 3


async def test_a_course_that_is_run_again_trains_in_every_round_but_not_from_a_used_model(tmp_path):
    async with federation(tmp_path) as nodes:
        first, *_ = await nodes.play(3)
        second, *sites = await nodes.play(3, "--fresh")
        assert [await node.end() for node in (second, *sites)] == [0] * 4
    assert updates_by_round(first) == updates_by_round(second) == [3] * 3
    assert not events(first, "ModelShifted")
    assert len(events(second, "ModelShifted")) == 1
    assert not any(events(site, "AggregationLeft") for site in sites)
