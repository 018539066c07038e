"""`p2pfl export` and `load_run` give the global model of a group's folder."""

import asyncio
import shutil
import subprocess
import sys

import numpy as np
import pytest
import safetensors.numpy
import safetensors.torch
import torch
from torch.distributed.checkpoint.state_dict import set_model_state_dict

from p2pfl import ConfigError, load_run
from p2pfl.cli.main import main
from p2pfl.journal.held import HeldFiles
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.peer_protocol.member.stored_runs import StoredGroupRun
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.folders import LARGE, counting, finished, round_of
from tests.peer_protocol.members import Hosts, until
from tests.releases.kit import FIFTH, SIXTH, unpacked
from tests.releases.test_loops import expected

pytestmark = pytest.mark.slow


def rounds_in(path, **options):
    return round_of(stored_model(path, **options).tensors["w"])


def network(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(3, 3).bfloat16(), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3))


def training(build):
    async def program(group, number):
        model = build()
        async for round in group.rounds(model, 2):
            for parameter in model.parameters():
                parameter.data += number * parameter.requires_grad
            await round.average()
        return model

    return program


def assert_same(found, wanted):
    torch.testing.assert_close(found, dict(wanted), rtol=0, atol=0)


async def test_a_module_comes_back_with_its_names_and_types(tmp_path, capsys, caplog):
    trained = (await Hosts(3, tmp_path).run(training(lambda: network(0))))[0].state_dict()
    caplog.clear()
    other = network(1)
    other.load_state_dict(load_run(tmp_path / "1"))
    assert_same(other.state_dict(), trained)
    assert main(["export", str(tmp_path / "1")]) == 0
    assert_same(safetensors.torch.load_file(tmp_path / "1/export/model.safetensors"), trained)
    assert_same(load_run(tmp_path / "1", round=0), network(0).state_dict())
    out, err = capsys.readouterr()
    assert "after 2 rounds" in out and "--round: 0, 1" in out
    assert not err and not caplog.records


async def test_frozen_and_tied_tensors_need_the_advice_that_is_given(tmp_path, caplog):
    def build():
        model = network(0).append(torch.nn.Linear(3, 3))
        model[0].requires_grad_(False)
        model[3].weight = model[2].weight
        return model

    trained = (await Hosts(3, tmp_path).run(training(build)))[0]
    base = build()
    assert base.load_state_dict(load_run(tmp_path / "0"), strict=False).missing_keys == [
        "0.weight",
        "0.bias",
        "3.weight",
    ]
    assert_same(base.state_dict(), trained.state_dict())
    assert "frozen" in caplog.text and "strict=False" in caplog.text


@pytest.mark.smoke
async def test_each_leaf_of_a_pytree_has_a_name_of_its_own(tmp_path):
    async def program(group, number):
        tree = {"a": {"b": np.int8([1])}, "a.b": np.float64(2), "c": [np.ones((0, 2)), np.bool_([True])]}
        async for round in group.rounds({**tree, "__metadata__": np.float16([3])}, 1):
            await round.average()

    assert await Hosts(3, tmp_path).run(program) == [None] * 3
    assert main(["export", str(tmp_path / "0"), "--to", str(tmp_path)]) == 0
    found = safetensors.numpy.load_file(tmp_path / "model.safetensors")
    wanted = {"a.b": [1], "a.b'": 2, "c[0]": [], "c[1]": [True], "__metadata__'": [3]}
    assert {name: array.tolist() for name, array in found.items()} == wanted
    assert {name: tensor.tolist() for name, tensor in load_run(tmp_path / "0").items()} == wanted


async def test_several_runs_are_listed_and_each_listed_path_names_one(tmp_path):
    for count, name in enumerate(("", "lr=3", "lr 3"), 1):
        await finished(tmp_path, count, run=name)
    with pytest.raises(ConfigError, match="several runs") as error:
        stored_model(tmp_path / "0")
    listed = str(error.value).partition("name one of ")[2].split(", ")
    assert sorted(rounds_in(tmp_path / path) for path in listed) == [1, 2, 3]
    assert rounds_in(tmp_path / "0/runs/lr 3") == 3
    for name, words in (("lr_3", "several runs"), ("other", "no run; name one of")):
        with pytest.raises(ConfigError, match=words):
            stored_model(tmp_path / "0/runs" / name)


async def test_each_loop_has_its_model(tmp_path):
    async def program(group, number):
        return [await counting(count)(group, number) for count in (3, 2)]

    await Hosts(3, tmp_path).run(program)
    folder = tmp_path / "0"
    assert [rounds_in(folder), rounds_in(folder, loop=1), rounds_in(folder, round=1)] == [2, 3, 1]
    assert not stored_model(folder, loop=1).warnings
    with pytest.raises(ConfigError, match="only loops 1 and 2"):
        stored_model(folder, loop=3)


@pytest.mark.parametrize(("starts", "words"), [("", "no model"), ("ab", "2 pytrees")])
async def test_a_program_without_one_clear_model_is_told_so(starts, words, tmp_path):
    async def program(group, number):
        for name in starts:
            await group.start_from({name: np.zeros(2)})
        await group.average(1.0, weight=1)

    await Hosts(3, tmp_path).run(program)
    with pytest.raises(ConfigError, match=words):
        stored_model(tmp_path / "0")


@pytest.mark.parametrize(("name", "value", "warnings"), [("", 1, 0), ("other", 0, 1)])
async def test_without_a_loop_the_model_is_the_tree_of_start_from(name, value, warnings, tmp_path):
    async def program(group, number):
        model = await group.start_from({"w": np.zeros(2, np.float32)})
        await group.average({"w": model["w"] + number}, weight=1, name=name)
        await group.average({"recalls": np.ones(4)}, weight=1)

    await Hosts(3, tmp_path).run(program)
    assert (rounds_in(tmp_path / "0"), len(stored_model(tmp_path / "0").warnings)) == (value, warnings)


async def test_a_model_is_read_while_its_files_are_reused(tmp_path, monkeypatch):
    """The reader has the vote of round 1, and then finds the held files of round 4."""

    def copy(number, rounds):
        if number == 0:
            shutil.copytree(tmp_path / "0", tmp_path / f"after-{rounds}", ignore=shutil.ignore_patterns(".*"))

    await finished(tmp_path, 4, after_round=copy)
    folder = tmp_path / "after-1"
    assert "unfinished" in stored_model(folder).warnings[0]
    states = HeldFiles.states

    def overtaken(*arguments):
        monkeypatch.undo()
        shutil.copytree(tmp_path / "0", folder, dirs_exist_ok=True)
        return states(*arguments)

    monkeypatch.setattr(HeldFiles, "states", overtaken)
    assert rounds_in(folder) == 4


async def test_the_survivors_of_a_loss_have_the_models_from_before_and_after_it(tmp_path):
    hosts = Hosts(5, tmp_path, latency=0.01, masked=False)
    seen = []
    for number in range(5):
        hosts.start(number, counting(7, LARGE, after_round=lambda _, rounds: seen.append(rounds)))
    await until(lambda: 3 in seen)
    for number in range(5):
        await hosts.kill(number)
    await asyncio.sleep(1)
    for number in (3, 4):
        hosts.start(number, counting(7, LARGE, seconds=5), gone=hosts.addresses[:3])
    assert await hosts.outcomes() == [7, 7]
    assert (tmp_path / "3/after-loss-1").is_dir() and not stored_model(tmp_path / "3").warnings
    assert [rounds_in(tmp_path / "3", round=round) for round in (None, 5, 0)] == [7, 5, 0]


@pytest.mark.smoke
def test_the_folders_of_releases_give_their_models(tmp_path):
    loops = unpacked("loops", tmp_path / "6", SIXTH)
    for path, rounds, is_finished in (("finished/0/runs/no.name", 6, True), ("killed/0/runs/frozen", 3, False)):
        np.testing.assert_allclose(load_run(loops / path)["w"].ravel(), expected(rounds, rounds, 0.5), atol=1e-4)
        assert is_finished != any("unfinished" in each for each in stored_model(loops / path).warnings)
    for name in ("left early", "lr=3e-4"):
        assert not stored_model(loops / "finished/1/runs" / name).warnings
    groups = unpacked("groups", tmp_path / "5", FIFTH)
    assert load_run(groups / "finished/0")["w"].tolist() == [6] * 3
    assert "only if the script averages weights" in stored_model(groups / "finished/0").warnings[0]
    assert "is unfinished" in stored_model(groups / "unfinished/0").warnings[0]


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("export --format onnx", "--format"),
        ("export --into x", "--into"),
        ("export --seat 0", "--seat"),
        ("export --round 7", "only rounds 0 and 1"),
        ("predict rows.csv", "p2pfl export"),
        ("evaluate", "p2pfl export"),
    ],
)
async def test_what_a_group_cannot_give_gets_one_sentence(command, words, tmp_path, capsys):
    await finished(tmp_path, 1)
    name, *options = command.split()
    assert main([name, str(tmp_path / "0"), *options]) == 2
    assert words in capsys.readouterr().err and not (tmp_path / "0/export").exists()


def test_a_course_has_no_older_rounds(tmp_path, capsys):
    assert main(["export", str(tmp_path), "--round", "0"]) == 2 and "--round" in capsys.readouterr().err
    with pytest.raises(ConfigError, match="round"):
        load_run(tmp_path, round=0)


async def test_export_needs_no_torch(tmp_path):
    await finished(tmp_path, 2, run="first")
    code = "import sys, runpy; sys.modules['torch'] = None; runpy.run_module('p2pfl', run_name='__main__')"
    command = [sys.executable, "-c", code, "export", str(tmp_path / "0/runs/first"), "--round", "1"]
    subprocess.run(command, check=True)  # noqa: ASYNC221
    (file,) = tmp_path.glob("0/runs/first-*/export/model-round-1.safetensors")
    assert round_of(safetensors.numpy.load_file(file)["w"]) == 1


def in_phases(*phases, is_fresh=False):
    """A program with a loop for each phase, which names the layers that it trains."""

    async def program(group, number):
        model = network(0)
        for phase in phases:
            model = network(0) if is_fresh else model
            for name, layer in model.named_children():
                layer.requires_grad_(name in phase)
            await training(lambda model=model: model)(group, number)
        return model.state_dict()

    return program


async def test_the_model_has_the_layers_of_earlier_loops(tmp_path, caplog):
    trained = (await Hosts(3, tmp_path, masked=False).run(in_phases("012", "1", "2")))[0]
    caplog.clear()
    assert_same(load_run(tmp_path / "0"), trained)
    assert load_run(tmp_path / "0", loop=2).keys() == load_run(tmp_path / "0", round=1).keys() == trained.keys()
    assert not caplog.records


@pytest.mark.parametrize(("first", "is_fresh", "words"), [("1", False, "included"), ("012", True, "further tensors")])
async def test_an_earlier_loop_that_may_be_of_another_model_is_named(first, is_fresh, words, tmp_path, caplog):
    trained = (await Hosts(3, tmp_path, masked=False).run(in_phases(first, "2", is_fresh=is_fresh)))[0]
    model = network(0)
    model.load_state_dict(load_run(tmp_path / "0"), strict=False)
    assert_same(model.state_dict(), trained)
    assert "loop 1" in caplog.text and words in caplog.text
    assert "1.weight" not in load_run(tmp_path / "0", loop=2)


async def test_the_model_loads_into_a_compiled_and_wrapped_one(tmp_path):
    trained = (
        await Hosts(3, tmp_path, masked=False).run(training(lambda: torch.compile(network(0), backend="eager")))
    )[0]
    model = network(1)
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        wrapped = torch.compile(torch.nn.parallel.DistributedDataParallel(model), backend="eager")
        set_model_state_dict(wrapped, load_run(tmp_path / "0"))
    finally:
        torch.distributed.destroy_process_group()
    assert_same(model.state_dict(), trained._orig_mod.state_dict())


@pytest.mark.parametrize("has_loop", [True, False])
async def test_what_was_pooled_before_a_loop_is_no_model(has_loop, tmp_path, capsys):
    """A copy of a folder is what a killed site leaves. Without a loop, a repeated mean is still the model."""

    def copy(number, name):
        if number == 0:
            shutil.copytree(tmp_path / "0", tmp_path / name, ignore=shutil.ignore_patterns(".*"))

    async def program(group, number):
        await group.average({"w": np.full(3, number, np.float32)}, weight=1)
        await group.sum(1)
        copy(number, "early")
        if has_loop:
            return await training(lambda: network(0))(group, number)
        await group.average({"w": np.full(3, 2 * number, np.float32)}, weight=1)
        return copy(number, "later")

    await Hosts(3, tmp_path).run(program)
    with pytest.raises(ConfigError, match="no model yet"):
        load_run(tmp_path / "early")
    assert main(["export", str(tmp_path / "early")]) != 0
    assert "no model yet" in capsys.readouterr().err and not (tmp_path / "early/export").exists()
    if not has_loop:
        assert load_run(tmp_path / "later")["w"].tolist() == [2, 2, 2]


async def test_a_site_that_stops_while_its_loop_opens_has_no_model(tmp_path, monkeypatch):
    """Its last state has the mean of the first buffers, and so shows that the earlier pytrees are no model."""
    states = []
    after = GroupState.after
    monkeypatch.setattr(GroupState, "after", lambda *given: states.append(after(*given)) or states[-1])

    async def program(group, number):
        await group.start_from({"vocabulary": np.arange(4.0)})
        await training(lambda: network(0))(group, number)

    await Hosts(3, tmp_path).run(program)
    opening = next(state for state in states if state.newest.call.operation == "buffers")
    monkeypatch.setattr(StoredGroupRun, "state", lambda run: opening)
    with pytest.raises(ConfigError, match="no model yet"):
        load_run(tmp_path / "0")
