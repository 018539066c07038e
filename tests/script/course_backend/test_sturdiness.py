"""Damaged files and large models in every topology."""

import asyncio
import json
import shutil

import numpy as np
import pytest

from p2pfl import Group, InvalidTree, run_virtual
from p2pfl.errors import JournalError
from tests.peer_protocol.members import Hosts
from tests.sweeps import full

pytestmark = pytest.mark.slow
SERVER = 3
SHARES = 8  # of a node's files, each of which takes a run of its own
# A node must not forget these promises, and they have no second file.
PLEDGES = ("kept-founders.safetensors", "sums.json")


class Run(Hosts):
    """Three sites, and on a star their server."""

    def __init__(self, topology, folder=None):
        super().__init__(3, folder, topology=topology, masked=topology != "ring")
        self.topology = topology
        if topology == "star":
            self.options |= {"peers": f"host{SERVER}", "sites": 3}

    def start_all(self, program):
        if self.topology == "star":
            self.tasks[SERVER] = asyncio.create_task(self.serve())
        for number in range(3):
            self.start(number, program)

    async def serve(self):
        async with self.node(SERVER) as node:
            await Group(node, **self.options_of(SERVER, {"peers": ()})).serve()

    async def results(self, program):
        """Those of the sites. Raises the first error of any node."""
        self.start_all(program)
        done, waiting = await asyncio.wait(self.tasks.values(), timeout=600, return_when=asyncio.FIRST_EXCEPTION)
        tasks = [self.tasks[number] for number in range(3)]
        await self.stop()
        for task in done:
            task.result()
        assert not waiting
        return [task.result() for task in tasks]

    async def stop(self):
        for task in self.tasks.values():
            task.cancel()
        await asyncio.wait(self.tasks.values())
        self.tasks.clear()


def training(stop=None):
    async def program(group, number):
        model = {"w": np.zeros(4, np.float32)}
        assert await group.sum(1, name="sites") == 3
        async for round in group.rounds(model, 3, local=[{"seen": 0}]):
            if round.number == stop:
                await asyncio.Event().wait()
            model["w"] += 1 + number
            await round.average()
            await group.average(0.5, weight=1, name="loss")
        return float(model["w"][0])

    return program


TRAINED = pytest.approx([6] * 3, abs=1e-3)


@pytest.fixture(scope="module")
def stopped_runs(tmp_path_factory):
    """Gives a copy of a run that was stopped after two of three rounds."""
    originals = {}

    async def stopped(topology):
        run = Run(topology, tmp_path_factory.mktemp(topology))
        run.start_all(training(stop=2))
        await asyncio.sleep(60)
        await run.stop()
        return run

    def copy(topology, folder):
        if topology not in originals:
            originals[topology] = run_virtual(stopped(topology))
        run = Run(topology, shutil.copytree(originals[topology].folder, folder))
        run.identities = originals[topology].identities
        return run

    return copy


def damage(paths, harm):
    assert paths
    for path in paths:
        content = path.read_bytes()
        path.unlink()  # An older model is a hard link.
        if harm != "delete":
            path.write_bytes(content[: len(content) // 3] if harm == "cut" else b"")


def is_needed(name, topology):
    """Whether a file is a pledge or the last round. A site of gossip has its own rounds."""
    if topology == "peers":
        return name in PLEDGES or name.startswith(("kept-seat.", "kept-held-"))
    return name in PLEDGES or (topology == "ring" and name == "round-000002.safetensors")


@pytest.mark.parametrize("share", range(SHARES))
@pytest.mark.parametrize("harm", ["cut", full("delete"), full("empty")])
@pytest.mark.parametrize(("topology", "host"), [("star", SERVER), ("star", 1), ("ring", 0), ("ring", 1), ("peers", 1)])
def test_any_other_file_than_a_pledge_or_the_last_round_may_be_damaged(
    topology, host, harm, share, stopped_runs, tmp_path
):
    folder = stopped_runs(topology, tmp_path / "listed").folder
    files = sorted(path.relative_to(folder) for path in folder.glob(f"{host}/**/*") if path.is_file())
    chosen = [file for file in files if not is_needed(file.name, topology)][share::SHARES]
    failures = {}
    for number, file in enumerate(chosen):
        run = stopped_runs(topology, tmp_path / str(number))
        damage([run.folder / file], harm)
        try:
            assert run_virtual(run.results(training())) == TRAINED
        except Exception as error:
            failures[str(file)] = repr(error)
    assert len(files) > 10 and chosen
    last_saves = [str(file) for file in chosen if file.name == "local-state-1-000002.safetensors"]
    assert [*failures] == last_saves and all("unsaved_state" in each for each in failures.values()), failures


def test_a_server_resumes_without_all_side_files_and_names_them(stopped_runs, tmp_path, caplog):
    run = stopped_runs("star", tmp_path / "run")
    names = ("kept-first-weights.safetensors", "script.json", "course.json", "result-*")
    for name in names:
        damage([*run.folder.glob(f"{SERVER}/**/{name}")], "cut")
    damage([*run.folder.glob("**/metrics.jsonl")], "delete")
    assert run_virtual(run.results(training())) == TRAINED
    assert all(name.removesuffix("*") in caplog.text for name in names)


@pytest.mark.parametrize(
    ("host", "pattern", "named", "harm"),
    [
        (SERVER, "kept-first-*", "kept-first-weights.safetensors", "cut"),
        (SERVER, "kept-founders.*", "kept-founders.safetensors", "cut"),
        (1, "kept-founders.*", "kept-founders.safetensors", "cut"),
        (1, "sums.json", "sums.json", "cut"),
        (1, "sums.json", "sums.json", "delete"),
        (1, "script*.json", "script-copy.json", "cut"),
    ],
)
def test_a_stop_names_its_file_and_a_backup_cures_it(host, pattern, named, harm, stopped_runs, tmp_path):
    run = stopped_runs("star", tmp_path / "run")
    backup = {path: path.read_bytes() for path in run.folder.glob(f"{host}/**/{pattern}")}
    damage([*backup], harm)
    with pytest.raises(JournalError, match=rf"{run.folder}/{host}/.*{named}.*backup"):
        run_virtual(run.results(training()))
    for path, content in backup.items():
        path.write_bytes(content)
    again = Run("star", run.folder)
    again.identities = run.identities
    assert run_virtual(again.results(training())) == TRAINED


def test_a_site_whose_facts_say_nothing_of_promises_goes_on_without_their_file(stopped_runs, tmp_path):
    run = stopped_runs("star", tmp_path / "run")
    for path in run.folder.glob("1/**/script*.json"):
        facts = json.loads(path.read_text())
        assert facts.pop("has_promises")
        path.write_text(json.dumps(facts))
    damage([*run.folder.glob("1/**/sums.json")], "delete")
    assert run_virtual(run.results(training())) == TRAINED


@pytest.mark.parametrize("count", [3000, full(20_000)])
@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
async def test_a_model_and_a_pooled_pytree_may_have_thousands_of_tensors(topology, count):
    names = [f"model.language_model.layers.{number}.mlp.experts.down_proj.weight" for number in range(count)]

    async def program(group, number):
        model = {name: np.zeros((4, 8), np.float32) for name in names}
        async for round in group.rounds(model, 1):
            for tensor in model.values():
                tensor += number
            await round.average()
        pooled = await group.average({name: np.full(8, number, np.float32) for name in names}, weight=1)
        return all(np.allclose(np.array([*each.values()]), 1, atol=1e-3) for each in (model, pooled))

    assert await Run(topology).results(program) == [True] * 3


@pytest.mark.parametrize("topology", ["peers", "star", "ring"])
async def test_a_pytree_that_contains_itself_is_refused(topology):
    async def program(group, number):
        tree = {"w": np.zeros(2, np.float32)}
        tree["again"] = [tree]
        with pytest.raises(InvalidTree, match="pytree contains itself"):
            await group.average(tree, weight=1)
        async for round in group.rounds(tree, 1):
            await round.average()

    with pytest.raises(InvalidTree, match="model contains itself"):
        await Run(topology).results(program)
