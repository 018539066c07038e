"""Searches on hosts: what a site accepts, and whole searches between processes."""

import asyncio
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.cli.node import run_host
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config, to_mapping
from p2pfl.course.policy.search import AnnouncedTrial, SearchedSetting, trial_breaches
from p2pfl.course.runs.run_folder import finished_trials
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.learn.params import model_hash
from tests.course.hosting.kit import Sites, course
from tests.end_to_end.process import free_port, launch

pytestmark = pytest.mark.slow
RATE = SearchedSetting("train.lr", (0.01, 1.0), True, 0.1)
TRIAL = AnnouncedTrial(2, 3, (RATE,))
CODE = TRIAL.code(to_mapping(course()))


@pytest.mark.smoke
def test_one_code_accepts_all_trials_of_a_search():
    for number, lr in ((1, 0.01), (2, 0.5), (3, 1.0)):
        assert not trial_breaches(replace(TRIAL, number=number), to_mapping(course(train={"lr": lr})), CODE, 10, {})


@pytest.mark.parametrize(
    ("trial", "tables"),
    [
        (None, {}),
        (TRIAL, {"train": {"lr": 2.0}}),
        (TRIAL, {"train": {"epochs": 9}}),
        (TRIAL, {"course": {"rounds": 99}}),
        (replace(TRIAL, number=4), {}),
        (replace(TRIAL, number=1), {}),
        (replace(TRIAL, trials=30), {}),
        (replace(TRIAL, space=(replace(RATE, values=(0.01, 5.0)),)), {}),
    ],
)
def test_a_code_accepts_nothing_else(trial, tables):
    (breach,) = trial_breaches(trial, to_mapping(course(**tables)), CODE, 10, {1: "finished"})
    assert (breach.rule, breach.binding) == ("search", True)


@pytest.mark.parametrize(
    ("setting", "tables"),
    [
        (SearchedSetting("privacy.epsilon", (1.0, 50.0), True, 1.0), {"privacy": {"mode": "ldp", "epsilon": 1.0}}),
        (SearchedSetting("train.function", (0.0,), False, 0.0), {}),
        (SearchedSetting("train.batch_size", (1.0, 32.0), True, 32.0), {"train": {"steps": 1}}),
        (SearchedSetting("train.epochs", (1.0, 5.0), True, 1.0), {"privacy": {"mode": "ldp", "noise_multiplier": 2.0}}),
        (SearchedSetting("train.lr", (), True, 0.1), {}),
        (SearchedSetting("train.lr", (-1.0, 1.0), True, 0.1), {}),
    ],
)
def test_a_space_that_could_weaken_a_site_is_refused_even_with_its_code(setting, tables):
    trial, given = AnnouncedTrial(1, 3, (setting,)), to_mapping(course(**tables))
    found = trial_breaches(trial, given, trial.code(given), 10, {})
    assert found and all(breach.rule == "search" and "--search" not in breach.sentence for breach in found)


async def test_a_site_is_told_the_code_and_joins_only_with_it(tmp_path):
    sites = Sites(tmp_path, course(train={"lr": 0.5}))
    async with sites.node("hub") as hub, sites.node("site") as site:
        await sites.found(hub, search=CODE, trial=TRIAL)
        with pytest.raises(PolicyError, match=rf"train\.lr=0\.01\.\.1 .* --search {CODE}"):
            await sites.enrol(site)
        mark = (await sites.enrol(site, search=CODE)).kept.mark
        assert (mark.search, mark.trial, mark.is_last_trial) == (CODE, 2, False)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "field"),
    [
        ("--over model.name=mlp,./evil.py:Net", "model.name"),
        ("--over course.name=fedavg,fedprox", "course.name"),
        ("--over train.lr=fast,slow", "train.lr"),
        ("--over course.mu=0.1,1", "course.mu"),
        ("--over train.lr=0.1,1 --course.evaluate clients", "partition.holdout"),
        ("--over train.lr=0.1,1 --course.evaluate none", "course.evaluate"),
        ("--over train.lr=0.1,1 --course.name dpsgd --topology.family ring", "server"),
        ("--over train.lr=0.1,1 --fresh", "--fresh"),
        ("--over train.lr=0.1,1 --course.hosts-may-set lr", "hosts_may_set"),
        ("--trials 3", "--over"),
    ],
)
def test_a_hub_refuses_a_search_that_cannot_work(options, field, tmp_path):
    with pytest.raises(ConfigError, match=field):
        run_host(["--course", "digits", "--listen", ":1", "--runs", str(tmp_path), *options.split()])
    assert not list(tmp_path.iterdir())


SMALL = "--course digits --topology.n 3 --course.rounds 2 --data.subsample 0.2 --train.epochs 1"
HELD_OUT = "--course.evaluate clients --partition.holdout 0.2"


class Hosts(AsyncExitStack):
    """Processes of a hub and two sites, which keep their folders over restarts."""

    def __init__(self, base, options):
        super().__init__()
        self.base, self.options, self.address = base, options.split(), f"127.0.0.1:{free_port()}"

    async def start(self, name, *options):
        home = self.base / name
        home.mkdir(exist_ok=True)
        own = ["--identity", home / "key", "--runs", home / "runs", "--privacy-ledgers", home / "ledgers"]
        own.append("--unmasked")  # two sites are too few for masks
        running = await launch(*options, *map(str, own), "--compute", "inline", "--compare-alone", "never")
        self.push_async_callback(running.stop)
        return running

    async def hub(self):
        return await self.start("hub", *self.options, "--listen", self.address)

    async def site(self, name, code):
        return await self.start(name, "--peers", self.address, "--search", code)

    def reports(self, name, code):
        found = sorted(finished_trials(self.base / name / "runs", code), key=lambda each: each[1].trial)
        return [json.loads((path / "report.json").read_text()) for path, _ in found]


@pytest.mark.sockets
async def test_a_search_on_hosts_survives_restarts_and_equals_its_simulation(tmp_path):
    search = f"{HELD_OUT} --over train.lr=0.001,1e30,0.3 --scheduler grid"
    async with Hosts(tmp_path, f"{SMALL} {search}") as hosts:
        hub = await hosts.hub()
        code = (await hub.row("search"))["code"]
        first, second = await hosts.site("a", code), await hosts.site("b", code)
        await hub.row("trial", trial=1)
        await hub.stop()
        await second.stop()
        hub, second = await hosts.hub(), await hosts.site("b", code)
        for each in (hub, first, second):
            assert await each.end() == 0, each.stderr
        assert (await hub.row("trial", trial=2))["failure"]
        best = await hub.row("best")
        assert best["settings"] == {"train.lr": 0.3}
        again = await hosts.hub()
        assert (await again.end(), await again.row("best")) == (0, best)
        late = await hosts.site("a", code)
        assert await late.end() == 2
    for name in "ab":
        reports = hosts.reports(name, code)
        assert len(reports) == 3 and len({report["seat"] for report in reports}) == 1
    simulated = await asyncio.to_thread(simulate, prepare(load_config(Path(best["course"]))))
    assert model_hash(simulated.params) == reports[-1]["model_hash"]


@pytest.mark.sockets
async def test_each_trial_is_charged_to_the_ledger(tmp_path):
    search = (
        f"{SMALL} --course.weights equal --privacy.mode ldp --privacy.epsilon 2 --over privacy.clip=0.1..1 --trials 2"
    )
    async with Hosts(tmp_path, search) as hosts:
        hub = await hosts.hub()
        code = (await hub.row("search"))["code"]
        sites = [await hosts.site(name, code) for name in "ab"]
        for each in (hub, *sites):
            assert await each.end() == 0, each.stderr
    first, second = (report["privacy"] for report in hosts.reports("a", code))
    assert (first["rounds"], second["rounds"]) == (2, 4) and first["clip"] != second["clip"]
    assert first["epsilon"] == pytest.approx(2) and 2.8 < second["epsilon"] < 4
