"""The page on web services: its own test, its application's answers, and its moves to another model."""

import asyncio
import logging
import runpy
import sys
from contextlib import asynccontextmanager
from functools import cache

import httpx
import pytest
import torch

import p2pfl
from tests.manual.services.page import FILES, write

pytestmark = pytest.mark.slow
NAMES = ["north", "south", "east"]
ROWS = [([-1.0, 0.0], 0), ([1.0, 0.0], 1)] * 5


@cache
def learner_module():
    module = type(sys)("learner")
    exec(compile(FILES["learner.py"], "learner.py", "exec"), vars(module))
    return module


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "learner", learner_module())
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_the_test_on_the_page_passes_on_a_plain_event_loop(folder):
    write(folder, "test_learner.py")
    names = runpy.run_path("test_learner.py")
    asyncio.run(names["test_a_site_answers_at_once_after_a_crash_and_trains_on"](folder))


async def test_the_application_says_that_it_has_no_model_and_that_its_training_has_stopped(folder, caplog):
    p2pfl.NetworkKey.generate().save("network.key")
    write(folder, "main.py")
    main = runpy.run_path("main.py")
    api, may_fail = main["api"], asyncio.Event()

    async def fail():
        await may_fail.wait()
        raise OSError("the disk is full")

    main["learner"].learn = fail
    client = httpx.AsyncClient(transport=httpx.ASGITransport(api), base_url="http://site")
    async with client, main["lifespan"](api):
        assert (await client.get("/predict?x=0&y=0")).status_code == 503
        assert (await client.get("/health")).status_code == 200
        may_fail.set()
        await asyncio.sleep(1)
        assert (await client.get("/health")).status_code == 503
    assert "the disk is full" in caplog.text


@asynccontextmanager
async def deployed(topology, models, **options):
    """The learners of all sites, by the name of their run. `models` has a function for each run."""
    network = p2pfl.MemoryNetwork()
    learners = {run: [] for run in models}

    async def run_node(node, works):
        async with node, asyncio.TaskGroup() as tasks:
            for work in works:
                tasks.create_task(work())

    async with asyncio.TaskGroup() as tasks:
        running = []
        for run in models if topology == "star" else ():
            node = p2pfl.Node(transport=network.transport(), listen=f"hub-{run}", folder=f"hub-{run}")
            server = p2pfl.Group(node, topology="star", sites=len(NAMES), folder=f"hub-{run}", run=run)
            running.append(tasks.create_task(run_node(node, [server.serve])))
        for name in NAMES:
            node = p2pfl.Node(transport=network.transport(), listen=name, folder=f"{name}/first")
            for run, model in models.items():
                star = {"peers": f"hub-{run}", "topology": "star", "sites": len(NAMES)}
                where = star if topology == "star" else {"peers": NAMES}
                learner = learner_module().Learner(node, model(), f"{name}/{run}", run=run, **where, **options)
                learners[run].append(learner)
            running.append(tasks.create_task(run_node(node, [each[-1].learn for each in learners.values()])))
        yield learners
        for task in running:
            task.cancel()


async def train_once(learners):
    for learner in learners:
        learner.rows += ROWS
    async with asyncio.timeout(3600):
        while any(learner.rows for learner in learners):  # noqa: ASYNC110 - as the page's test does
            await asyncio.sleep(1)
    return learners[0].served.state_dict()


def small():
    return torch.nn.Linear(2, 2)


def large():
    return torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2))


def after_one_step(model, state, rate):
    model.load_state_dict(state)
    features, labels = map(torch.tensor, zip(*ROWS, strict=True))
    torch.nn.functional.cross_entropy(model(features), labels).backward()
    return {name: each.detach() - rate * each.grad for name, each in model.named_parameters()}


def warnings_in(caplog):
    return [record.message for record in caplog.records if record.levelno >= logging.WARNING]


def assert_close(state, expected):
    torch.testing.assert_close(dict(state), dict(expected), rtol=0, atol=1e-5)


@pytest.mark.parametrize("topology", ["peers", "star"])
async def test_a_service_takes_a_new_rate_a_larger_model_and_an_older_one(topology, folder, caplog):
    async with deployed(topology, {"first": small}) as learners:
        older = await train_once(learners["first"])
        last = await train_once(learners["first"])
    assert_close(last, after_one_step(small(), older, 0.1))

    async with deployed(topology, {"first": small, "large": large}, rate=0.5) as learners:
        assert_close(learners["first"][0].served.state_dict(), last)
        assert learners["large"][0].served is None
        assert_close(await train_once(learners["first"]), after_one_step(small(), last, 0.5))
        larger = await train_once(learners["large"])

    async with deployed(topology, {"large": large}) as learners:
        assert_close(learners["large"][0].served.state_dict(), larger)
        assert_close(await train_once(learners["large"]), after_one_step(large(), larger, 0.1))

    def from_round_1():
        model = small()
        model.load_state_dict(p2pfl.load_run("south/first", round=1))
        return model

    async with deployed(topology, {"second": from_round_1}) as learners:
        assert_close(await train_once(learners["second"]), after_one_step(small(), older, 0.1))
    assert not warnings_in(caplog)


@pytest.mark.parametrize("topology", ["peers", "star"])
async def test_no_row_is_lost_when_a_site_is_quiet_in_two_rounds_or_far_busier(topology, folder, caplog):
    async with deployed(topology, {"first": small}) as learners:
        busy, quiet, other = sites = learners["first"]
        model = await train_once(sites)
        for _ in range(2):
            busy.rows += ROWS * 1000
            quiet.rows += ROWS[:1]
            await asyncio.sleep(200)
            assert len(quiet.rows) == 1
            quiet.rows.clear()
            before = model
            model = await train_once([quiet, other])
            assert_close(model, after_one_step(small(), before, 0.1))
            assert not busy.rows
        await train_once(sites)
        await train_once(sites)
    assert not warnings_in(caplog)
